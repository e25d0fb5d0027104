"""Tracks the checkpoints that are being written in this session, and whether the final model has been saved.

    CHECKPOINT_STARTED  a replica writes a checkpoint (omitted for some short writes)
    CHECKPOINT_ENDED    all its ranks have finished: it is `complete`, has an `error`, or was left to another replica

These cover every write, whatever caused it. saves.py tracks the explicit checkpoint requests, checkpoint_completion.py
decides what is complete, and checkpoints.py lists the complete checkpoints.

A late replica can replace the final model by starting a write to that path just as the model is completed. The run then
fails.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from slurm_ft.core.checkpoints import HANDOVER_PREFIX, owner_of
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.request_ids import OWN_PREFIX, series_of


def _is_rolling(path: str) -> bool:
    """Returns whether the final model takes the place of this checkpoint, as of `step-20` or `last`."""
    name = path.rpartition("/")[2].lower()
    words = set(re.findall(r"[a-z]+", name))
    if "best" in words:  # the number in `best_top1` is no step
        return False
    is_numbered = any(map(str.isdigit, name))
    return is_numbered or name in ("checkpoint", "ckpt") or not words.isdisjoint({"last", "latest"})


@dataclass(frozen=True)
class WriteReport:
    """What a CHECKPOINT_STARTED or CHECKPOINT_ENDED event says about a write.

    Attributes:
        owner: The replica whose checkpoint it is, or SHARED.
        step: The training step.
        is_final: Whether it is the final model.
        is_behind: Whether the writer had fallen behind a peer that has saved a later step.
    """

    event: Event
    replica: int | None
    owner: int
    attempt: int
    id: str
    step: int | None
    path: str | None
    error: str | None
    is_start: bool
    is_complete: bool
    is_final: bool
    is_behind: bool

    @staticmethod
    def of(event: Event) -> WriteReport:
        data = event.data
        return WriteReport(
            event=event,
            replica=event.replica,
            owner=owner_of(event),
            attempt=data.get("attempt", 0),
            id=str(data.get("id")),
            step=data.get("step"),
            path=data.get("path"),
            error=data.get("error"),
            is_start=event.kind is Kind.CHECKPOINT_STARTED,
            is_complete=bool(data.get("complete")),
            is_final=bool(data.get("final")),
            is_behind=bool(data.get("behind")),
        )

    @property
    def has_chosen_writer(self) -> bool:
        """Whether the controller chooses who writes it. A write with another ID is then that of another model."""
        return self.id.startswith(HANDOVER_PREFIX)

    def makes_up_for(self, start: WriteReport, path: str) -> bool:
        """Returns whether this is the end of that write without an error, or of a complete one that replaces it."""
        is_its_end = (self.replica, self.attempt, self.id) == (start.replica, start.attempt, start.id)
        replaces_it = self.is_complete and series_of(self.path or "") == series_of(path)
        return replaces_it or (is_its_end and not self.error)

    def closes(self, start: Event) -> bool:
        """Returns whether this report ends an open write: it is about the same write, or of a later attempt."""
        if start.replica != self.replica:
            return False
        earlier = WriteReport.of(start)
        if self.attempt == earlier.attempt:
            return self.id == earlier.id
        return self.attempt > earlier.attempt


@dataclass(frozen=True)
class Writes:
    """The writes of one session.

    Attributes:
        open: The CHECKPOINT_STARTED events without an end.
        failed: The replicas that have had an error in any write.
        final_ids: The final checkpoints that a writer has completed, or given up with an error.
        final_failures: The events of the final checkpoints that have failed since the last complete one.
        final_writer: The replica that has completed each owner's final checkpoint.
        final_path: The path of the last complete final checkpoint.
        final_error: Why an owner's final checkpoint is missing. It counts as missing while it is being written.
        owed: The starts of the script's own checkpoints, by path, until that or a later write there has ended.
    """

    open: tuple[Event, ...] = ()
    failed: frozenset[int | None] = frozenset()
    final_ids: frozenset[str] = frozenset()
    final_failures: tuple[Event, ...] = ()
    final_writer: Mapping[int, int | None] = field(default_factory=dict)
    final_path: str | None = None
    final_error: Mapping[int, str] = field(default_factory=dict)
    owed: Mapping[str, WriteReport] = field(default_factory=dict)

    def active(self, running: Mapping[int, int]) -> list[Event]:
        """Returns the open writes whose ranks still run. `running` maps replicas to their attempts."""
        writes = []
        for start in self.open:
            if start.replica is not None and running.get(start.replica) == start.data.get("attempt"):
                writes.append(start)
        return writes

    def observe(self, event: Event) -> Writes:
        """Returns the writes after a CHECKPOINT_STARTED or CHECKPOINT_ENDED event."""
        report = WriteReport.of(event)
        writes = self._track_open(report)._track_owed(report)
        if report.error:
            writes = replace(writes, failed=writes.failed | {report.replica})

        if writes._repeats_complete_model(report):
            return writes
        if report.is_final:
            writes = writes._track_final_outcome(report)
        return writes._track_final_model(report)

    def _track_open(self, report: WriteReport) -> Writes:
        still_open = [start for start in self.open if not report.closes(start)]
        if report.is_start:
            still_open.append(report.event)
        return replace(self, open=tuple(still_open))

    def _track_owed(self, report: WriteReport) -> Writes:
        """Nobody repeats a checkpoint such as `best` if its writer dies in the background, or at a URL."""
        if not report.is_start:
            owed = {path: start for path, start in self.owed.items() if not report.makes_up_for(start, path)}
            return replace(self, owed=owed)
        if not report.id.startswith(OWN_PREFIX) or report.is_final:
            return self
        lasting = [path for path in report.event.data.get("files", ()) if not _is_rolling(path)]
        return replace(self, owed={**self.owed, **dict.fromkeys(lasting, report)})

    def _repeats_complete_model(self, report: WriteReport) -> bool:
        """Returns whether the report is from a second writer of a final model that is complete."""
        is_complete = report.id in self.final_ids and not self.final_failures
        return report.has_chosen_writer and is_complete

    def _track_final_outcome(self, report: WriteReport) -> Writes:
        """Records that a final checkpoint has failed or is complete, whoever has written it."""
        ids = self.final_ids | {report.id}
        if report.error:
            return replace(self, final_ids=ids, final_failures=(*self.final_failures, report.event))
        if report.is_complete:
            return replace(self, final_ids=ids, final_failures=())
        return self

    def _track_final_model(self, report: WriteReport) -> Writes:
        """Records whether the owner has a final model now, and why not."""
        if self._overwrites_final_model(report):
            why = f"replica {report.replica} has overwritten it with training step {report.step}"
            return self._with_missing_model(report.owner, why)
        if not report.is_final or self._is_extra_copy(report):
            return self
        if report.is_complete:
            return self._with_complete_model(report)
        return self._with_missing_model(report.owner, self._why_incomplete(report))

    def _overwrites_final_model(self, report: WriteReport) -> bool:
        """Returns whether the write of an older step has overlapped with that of the final model, at the same path."""
        path = report.path or ""
        return report.is_behind and path == self.final_path

    def _is_extra_copy(self, report: WriteReport) -> bool:
        """Returns whether another replica has already completed the final model that the report is about."""
        if report.has_chosen_writer or report.owner not in self.final_writer:
            return False
        return self.final_writer[report.owner] != report.replica

    def _why_incomplete(self, report: WriteReport) -> str:
        if report.is_start:  # this stays the reason if no end follows
            return f"replica {report.replica} did not finish writing it"
        if report.error:
            return report.error
        return self.final_error.get(report.owner, "no replica wrote it")

    def _with_complete_model(self, report: WriteReport) -> Writes:
        writers = {**self.final_writer, report.owner: report.replica}
        errors = {owner: why for owner, why in self.final_error.items() if owner != report.owner}
        return replace(self, final_writer=writers, final_path=report.path, final_error=errors)

    def _with_missing_model(self, owner: int, why: str) -> Writes:
        return replace(self, final_error={**self.final_error, owner: why})
