"""Keeps the event log in step with what storage has of the states that the keepers held."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Unpack

from slurm_ft.controller.loop import Supervisor
from slurm_ft.core.event_data import JitEnded, JitOutcome
from slurm_ft.core.events import Event, Kind, get_int
from slurm_ft.core.jit import JitIndex
from slurm_ft.core.state import Replica
from slurm_ft.run_folder.jit_files import Manifest


class StoredStates:
    """Follows what the log says of just-in-time checkpoints and snapshots, and records what storage shows.

    It does no I/O: the callers list the checkpoints in storage, and pass them as `stored`.

    Attributes:
        saved_at_stop: The step that each replica's ranks have written to storage for the stop.
        paused_at_stop: The step of the snapshot that each replica has taken for the stop.
    """

    def __init__(self, supervisor: Supervisor) -> None:
        self._supervisor = supervisor
        self._index = JitIndex()
        self.saved_at_stop: dict[int, int] = {}
        self.paused_at_stop: dict[int, int] = {}

    # What the log says

    def restore(self, index: JitIndex) -> None:
        """Continues with the checkpoints that earlier controllers have recorded."""
        self._index = index

    def observe(self, event: Event) -> None:
        self._index.observe(event)
        if event.kind is Kind.CHECKPOINT_ENDED:
            if event.data.get("complete") and self._supervisor.state.stop:
                _store_step(event, self.saved_at_stop)
        elif event.kind is Kind.SAVE_PAUSED and not event.data.get("error"):
            _store_step(event, self.paused_at_stop)

    @property
    def has_held(self) -> bool:
        """Whether the log shows a checkpoint that is only in memory."""
        return bool(self._index.held)

    def claims(self) -> list[Event]:
        """Returns the events of this job that name a checkpoint to resume from."""
        return [event for event in self._index.current.values() if event.t >= self._supervisor.state.started]

    def lacks_last_steps(self, manifest: Manifest) -> bool:
        """Returns whether the run is stopping, and the state is a snapshot from before the stop."""
        if not self._supervisor.state.stop or not manifest.is_sharded:
            return False
        saved_step = self.saved_at_stop.get(manifest.replica, math.inf)
        paused_step = self.paused_at_stop.get(manifest.replica, math.inf)
        return manifest.step < min(saved_step, paused_step)

    # Recording the fate of one state

    def record_result(self, manifest: Manifest, **result: Unpack[JitOutcome]) -> None:
        """Records that storage has a state, or that it is lost."""
        number = self._supervisor.state.replicas[manifest.replica].jit.round
        if result["complete"] and self.lacks_last_steps(manifest):
            result["last_snapshot"] = True
        data = JitEnded(attempt=manifest.attempt, round=number, step=manifest.step, bytes=manifest.size, **result)
        self._supervisor.record(Kind.JIT_ENDED, manifest.replica, **data)

    def record_stored(self, manifest: Manifest) -> None:
        """Records JIT_STORED for a state that has reached storage.

        Unlike JIT_ENDED, this event says nothing of the ranks, which may be writing their next checkpoint.
        """
        data = JitEnded(complete=True, attempt=manifest.attempt, step=manifest.step, bytes=manifest.size)
        if self.lacks_last_steps(manifest):
            data["last_snapshot"] = True
        self._supervisor.record(Kind.JIT_STORED, manifest.replica, **data)

    def _record_loss(self, event: Event, error: str, missing: bool = False) -> None:
        attempt, number, step, size = map(event.data.get, ("attempt", "round", "step", "bytes"))
        loss = JitEnded(attempt=attempt, round=number, step=step, bytes=size, complete=False, lost=True)
        if missing:
            loss["missing"] = True
        loss["error"] = error
        self._supervisor.record(Kind.JIT_ENDED, event.replica, **loss)

    # Comparing the log with storage

    def confirm_held(self, stored: list[Manifest]) -> None:
        """Records as stored the checkpoints that the log shows only in memory, but that storage has.

        Ranks may have written to storage themselves, and a write may have ended before they have reported.
        """
        for manifest in stored:
            held = self._index.held.get(manifest.replica)
            if held is not None and _is_reported_by(manifest, held):
                self.record_stored(manifest)

    def retract_missing(self, stored: list[Manifest]) -> None:
        """Records as lost the checkpoints that the log names, but that storage lacks.

        A rank that writes to storage reports only its own part, and ranks delete checkpoints without a report.
        """
        for event in self.claims():
            if not any(each.replica == event.replica and each.step >= event.data["step"] for each in stored):
                self._record_loss(event, missing=True, error="storage does not have all of it")

    def adopt_written_by_ranks(self, stored: list[Manifest], replicas: Sequence[Replica]) -> list[Manifest]:
        """Counts as saved, and returns, the snapshots for a stop that ranks have written for lack of memory."""
        adopted = []
        for manifest in stored:
            is_of_stop = self.paused_at_stop.get(manifest.replica) == manifest.step
            if is_of_stop and manifest.attempt == replicas[manifest.replica].attempt:
                adopted.append(manifest)
                self.saved_at_stop[manifest.replica] = manifest.step
        return adopted

    def give_up_held(self, error: str) -> None:
        """Records as lost the checkpoints that are still only in memory."""
        for event in list(self._index.held.values()):
            self._record_loss(event, error=error)


def _store_step(event: Event, steps_by_replica: dict[int, int]) -> None:
    steps_by_replica[event.replica or 0] = get_int(event.data, "step") or 0


def _is_reported_by(manifest: Manifest, event: Event) -> bool:
    reported = event.replica, event.data.get("attempt"), event.data["step"]
    return (manifest.replica, manifest.attempt, manifest.step) == reported
