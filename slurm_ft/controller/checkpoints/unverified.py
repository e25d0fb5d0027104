"""Keeps a run from resuming with weights that may be wrong.

A divergence is found some steps after it has begun. So a checkpoint is *unverified* until the weights have compared
equal at its sync step or a later one, and retention spares the newest verified one. If the writer of an unverified
checkpoint turns out to be suspect, the checkpoint is withdrawn: it leaves `saved.json`, and its files stay.
"""

from __future__ import annotations

from collections.abc import Callable

from slurm_ft.controller.loop import Supervisor
from slurm_ft.core.checkpoints import SHARED, Checkpoint, Index
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.reasons import Reason
from slurm_ft.core.request_ids import diverged_writers
from slurm_ft.core.state import RunState


class UnverifiedCheckpoints:
    """Follows the checkpoints of this job. `equal_at` returns the last sync step at which the weights were equal."""

    def __init__(self, supervisor: Supervisor, index: Index, equal_at: Callable[[], int | None]) -> None:
        self._supervisor = supervisor
        self._index = index
        self._equal_at = equal_at
        self._writes: dict[str, Event] = {}  # the ends of their writes, by path

    def observe(self, event: Event) -> None:
        data = event.data
        if event.kind is not Kind.CHECKPOINT_ENDED or not data.get("path"):
            return
        if data.get("overwritten"):
            self._writes.pop(data["path"], None)
        elif data.get("complete") and "sync_steps" in data and not diverged_writers(data["id"]):
            self._writes[data["path"]] = event

    def forget(self) -> None:
        """Trusts the checkpoints so far like those of an earlier job, because the comparisons start over."""
        self._writes.clear()

    def newest_verified(self) -> Checkpoint | None:
        """Returns the checkpoint that a divergence would leave, or None if no comparison is to be expected."""
        state = self._supervisor.state
        is_compared = self._equal_at() is not None and state.ended is None
        is_only_noted = state.divergence is not None and state.divergence.then == "note"
        if not is_compared or is_only_noted:
            return None
        newest_first = reversed(self._index.owners.get(SHARED, {}).values())
        return next((each for each in newest_first if self._is_verified(self._writes.get(each.path))), None)

    def _is_verified(self, write: Event | None) -> bool:
        if write is None:
            return True
        divergence = self._supervisor.state.divergence
        equal_at = divergence.equal_at if divergence else self._equal_at()  # later comparisons may lack the outlier
        return equal_at is not None and write.data["sync_steps"] <= equal_at

    def withdraw_suspect(self) -> None:
        """Takes the checkpoints that may hold wrong weights out of the index."""
        state = self._supervisor.state
        if state.divergence is None and state.stop_reason is not Reason.SAME_BATCHES:
            return
        for path, write in list(self._writes.items()):
            why = self._why_suspect(write, state)
            if why is None or write.replica is None:
                continue
            self._supervisor.record(
                Kind.CHECKPOINT_ENDED,
                write.replica,
                id=write.data["id"],
                attempt=write.data["attempt"],
                step=write.data["step"],
                shared=True,
                path=path,
                overwritten=True,
                error=f"{why}, so the run will not resume from {path}",
            )

    def _why_suspect(self, write: Event, state: RunState) -> str | None:
        if state.stop_reason is Reason.SAME_BATCHES:
            return "the replicas have trained the same batches"
        divergence = state.divergence
        writer = state.replica_of(write)
        if divergence is None or writer is None or self._is_verified(write):
            return None
        failure = writer.failure
        was_restarted_for_it = failure is not None and failure.diverged and failure.attempt == write.data["attempt"]
        # Without a majority, that includes a writer which has left the training since.
        is_blamed = writer.id in divergence.replicas or not divergence.clear
        if was_restarted_for_it or (divergence.then == "stop" and is_blamed):
            return "its weights may have diverged"
        return None
