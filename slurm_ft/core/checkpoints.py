"""Checkpoints in the event log: those being written, and those that a run can resume from.

    CHECKPOINT_STARTED  a replica writes a checkpoint (omitted for some short writes)
    CHECKPOINT_ENDED    all its ranks have finished: it is `complete`, has an `error`, or was left to another replica

These cover every write, whatever caused it. saves.py tracks the explicit checkpoint requests, and
checkpoint_completion.py decides what is complete.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import takewhile, zip_longest
from typing import Any

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.request_ids import BY_REPLICA

SHARED = -1
"""The owner of a checkpoint that is valid for all replicas. Others are owned by the replica that wrote them."""
HANDOVER_PREFIX = "final-"
"""Begins the ID of a final save of ReplicatedOptimizer whose writer the controller chooses."""
LISTED = 10
"""The number of checkpoints per owner that are listed in `saved.json`."""
MAX_OPEN = 8
"""A checkpoint that some ranks have not reported is given up after this many later ones."""


def owner_of(event: Event) -> int:
    return SHARED if event.replica is None or event.data.get("shared") else event.replica


@dataclass(frozen=True)
class Writes:
    """The writes of one session.

    `open` holds the CHECKPOINT_STARTED events without an end. `final_writer` is the replica that completed each owner's
    final checkpoint, and `final_error` says why an owner's final checkpoint is missing. `final_ids` are the final
    checkpoints that a writer has completed, or given up with an error. `failed` are the replicas that have had an
    error in any write. `final_path` is that of the last complete one, and `final_failures` are the errors since.
    """

    open: tuple[Event, ...] = ()
    final_writer: Mapping[int, int | None] = field(default_factory=dict)
    final_error: Mapping[int, str] = field(default_factory=dict)
    final_ids: frozenset[str] = frozenset()
    failed: frozenset[int | None] = frozenset()
    final_path: str | None = None
    final_failures: tuple[Event, ...] = ()

    def active(self, running: Mapping[int, int]) -> list[Event]:
        """Returns the open writes whose ranks still run. `running` maps replicas to their attempts."""
        return [e for e in self.open if e.replica is not None and running.get(e.replica) == e.data.get("attempt")]

    def observe(self, event: Event) -> Writes:
        data = event.data
        owner = owner_of(event)
        started = event.kind is Kind.CHECKPOINT_STARTED
        others = tuple(e for e in self.open if e.replica != event.replica or not _replaces(data, e.data))
        after = replace(self, open=(*others, event) if started else others)
        if data.get("error"):
            after = replace(after, failed=self.failed | {event.replica})
        is_only_writer = str(data.get("id")).startswith(HANDOVER_PREFIX)  # so one with another ID wrote another model
        if is_only_writer and data["id"] in self.final_ids and not self.final_failures:
            return after  # a second writer of a model that is complete
        if data.get("final") and (data.get("complete") or data.get("error")):
            failures = (*self.final_failures, event) if data.get("error") else ()
            after = replace(after, final_ids=self.final_ids | {str(data.get("id"))}, final_failures=failures)
        if data.get("behind") and data.get("path", "") == self.final_path:  # the two writes have overlapped
            overwritten = f"replica {event.replica} has overwritten it with training step {data['step']}"
            return replace(after, final_error={**self.final_error, owner: overwritten})
        another_wrote_final = self.final_writer.get(owner, event.replica) != event.replica
        if not data.get("final") or (another_wrote_final and not is_only_writer):
            return after
        if data.get("complete"):
            errors = {other: why for other, why in self.final_error.items() if other != owner}
            writers = {**self.final_writer, owner: event.replica}
            return replace(after, final_writer=writers, final_error=errors, final_path=data.get("path"))
        why = f"replica {event.replica} did not finish writing it" if started else data.get("error")
        why = why or self.final_error.get(owner, "no replica wrote it")
        return replace(after, final_error={**self.final_error, owner: why})


def _replaces(new: Mapping[str, Any], old: Mapping[str, Any]) -> bool:
    """Returns whether a replica's event closes its open write: it is about the same one, or of a later attempt."""
    ours = new.get("attempt", 0)
    theirs = old.get("attempt", 0)
    return bool(ours > theirs or (ours == theirs and new.get("id") == old.get("id")))


@dataclass(frozen=True)
class Checkpoint:
    """A checkpoint that was written between `since` and `t`.

    `path` is as the program named it, and `files` are the absolute paths that retention may delete. With a `format`
    (`dcp` or `titan`), only that format's files in them belong to the checkpoint. `seconds` is 0 if the write was not
    timed. With `behind`, its writer had fallen behind a peer that has saved a later step. `absolute_path` is where a
    relative `path` led in the writer's working directory.
    """

    step: int
    path: str
    t: float
    id: str = ""
    final: bool = False
    model: str = ""
    since: float = 0.0
    files: tuple[str, ...] = ()
    format: str = ""
    seconds: float = 0.0
    behind: bool = False
    absolute_path: str = ""

    @property
    def dcp(self) -> bool:
        """Whether it was written with torch.distributed.checkpoint."""
        return self.format == "dcp"

    @staticmethod
    def of(event: Event) -> Checkpoint:
        data = event.data
        return Checkpoint(
            step=int(data.get("step") or 0),
            path=str(data.get("path", "")),
            t=event.t,
            id=str(data.get("id", "")),
            final=bool(data.get("final")),
            model=str(data.get("model", "")),
            since=float(data.get("since", event.t)),
            files=tuple(data.get("files", ())),
            format="dcp" if data.get("dcp") else str(data.get("format", "")),  # `dcp` is from earlier releases
            seconds=float(data.get("seconds", 0.0)),
            behind=bool(data.get("behind")),
            absolute_path=str(data.get("absolute_path", "")),
        )

    def to_json(self) -> dict[str, Any]:
        final = {"final": True, "model": self.model} if self.final else {}
        return {"step": self.step, "path": self.path, "t": round(self.t, 3), "id": self.id, **final}


def _key(checkpoint: Checkpoint) -> str | int:
    """A checkpoint replaces an earlier one with the same key."""
    return checkpoint.path or checkpoint.step


def _stays_newer(known: Checkpoint, added: Checkpoint) -> bool:
    """A slow background write, or the write of a replica that has fallen behind, may end after that of a later step.
    Any other lower step is a rollback."""
    answers_same_request = bool(known.id) and known.id == added.id
    return known.step > added.step and (known.since > added.since or answers_same_request or added.behind)


class Index:
    """The complete checkpoints of all sessions, by owner and path, the newest last."""

    KINDS = (Kind.CHECKPOINT_STARTED, Kind.CHECKPOINT_ENDED, Kind.SAVE_ENDED)

    def __init__(self, events: Iterable[Event] = ()) -> None:
        self.owners: dict[int, dict[str | int, Checkpoint]] = {}
        self._requests: set[str] = set()  # their checkpoints are listed, so their SAVE_ENDED adds nothing
        for event in events:
            self.observe(event)

    def observe(self, event: Event) -> bool:
        """Returns whether the index has changed."""
        data = event.data
        if data.get("overwritten"):
            return self.owners.get(owner_of(event), {}).pop(data.get("path", ""), None) is not None
        if not data.get("complete"):
            return False
        checkpoint = Checkpoint.of(event)
        if event.kind is Kind.CHECKPOINT_ENDED:
            self._add(owner_of(event), checkpoint)
            if data.get("requested"):
                self._requests.add(checkpoint.id.partition(BY_REPLICA)[0])
            return True
        if checkpoint.id.partition(BY_REPLICA)[0] in self._requests:
            return False
        # Earlier releases recorded only the end of a request.
        for owner, (step, path) in (data.get("parts") or {SHARED: (checkpoint.step, checkpoint.path)}).items():
            self._add(int(owner), replace(checkpoint, step=step, path=path))
        return True

    def _add(self, owner: int, checkpoint: Checkpoint) -> None:
        known = self.owners.setdefault(owner, {})
        before = known.pop(_key(checkpoint), None)
        if before and before.final and not checkpoint.final and before.step == checkpoint.step:
            checkpoint = replace(checkpoint, final=True, model=before.model)
        later = list(takewhile(lambda other: _stays_newer(other, checkpoint), reversed(known.values())))
        for entry in (checkpoint, *reversed(later)):
            known.pop(_key(entry), None)
            known[_key(entry)] = entry

    def rename(self, new_path: Callable[[str], str]) -> None:
        """Changes the paths that are shown to the user, after the run folder has moved."""
        for owner, known in self.owners.items():
            moved = [replace(each, path=new_path(each.path), model=new_path(each.model)) for each in known.values()]
            self.owners[owner] = {_key(each): each for each in moved}

    def discard(self, owner: int, checkpoint: Checkpoint) -> None:
        if self.owners[owner].get(checkpoint.path) == checkpoint:
            del self.owners[owner][checkpoint.path]

    def newest(self, owner: int) -> Checkpoint | None:
        return next(reversed(self.owners.get(owner, {}).values()), None)

    def results(self) -> dict[int, Checkpoint]:
        """Returns each owner's final checkpoint, or its newest one if there is none or training continued after it."""
        result = {}
        for owner, known in sorted(self.owners.items()):
            if newest := self.newest(owner):
                result[owner] = next((c for c in reversed(known.values()) if c.final and c.step == newest.step), newest)
        # A run that was resumed with another number of replicas may have both kinds. The newer one counts.
        shared = result.pop(SHARED, None)
        if shared and all(shared.t >= other.t for other in result.values()):
            return {SHARED: shared}
        return result

    def to_json(self) -> dict[str, Any]:
        """Returns `saved.json`. The n-th newest checkpoints of independent replicas are the `parts` of one entry."""
        recent = {owner: list(reversed(known.values()))[:LISTED] for owner, known in sorted(self.owners.items())}
        saves = [checkpoint.to_json() for checkpoint in recent.pop(SHARED, [])]
        for row in zip_longest(*recent.values()):
            parts = {owner: part for owner, part in zip(recent, row, strict=True) if part}
            entry = replace(min(parts.values(), key=lambda part: part.step), t=max(part.t for part in parts.values()))
            saves.append(entry.to_json() | {"parts": {str(owner): [c.step, c.path] for owner, c in parts.items()}})
        saves.reverse()
        return {"schema": 1, "saves": sorted(saves, key=lambda entry: entry["t"]) if recent else saves}
