"""Detects replicas that hang after some of their ranks have exited with code 0. `now` is always monotonic time."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from slurm_ft.core.hang_timers import HangTimers
from slurm_ft.core.state import RANKS_RUN, Replica, RunState
from slurm_ft.core.timeouts import GRACE_FACTOR


@dataclass
class _Exits:
    """How many ranks of a replica have exited, and since when the others have been waited for."""

    count: int
    since: float


class ExitHangs:
    """Times the remaining ranks. They may be writing the last checkpoint, so they get the longer timeout."""

    def __init__(self, timers: HangTimers) -> None:
        self._timers = timers
        self._exits: dict[int, _Exits] = {}  # by replica

    def forget(self, replica: int) -> None:
        self._exits.pop(replica, None)

    def worked(self, replica: int, now: float) -> None:
        """Restarts the replica's timer, if it is running."""
        if replica in self._exits:
            self._exits[replica].since = now

    def update(self, state: RunState, now: float) -> None:
        """Restarts the timer of each replica of which further ranks have exited."""
        for replica in self._watched(state, now):
            known = self._exits.get(replica.id)
            if known is None or known.count != len(replica.done_ranks):
                self._exits[replica.id] = _Exits(len(replica.done_ranks), now)

    def find(self, state: RunState, now: float) -> Iterator[tuple[int, float]]:
        """Yields (replica, seconds without an exit or progress) for each hung replica. Call `update` first."""
        for replica in self._watched(state, now):
            since = self._exits[replica.id].since
            times = self._timers.step_times.get(replica.id)
            if times is not None:
                since = max(since, times.moved_at)
            if now - since > GRACE_FACTOR * self._timers.hang_after:
                yield replica.id, now - since

    def _watched(self, state: RunState, now: float) -> Iterator[Replica]:
        """Yields the replicas with exited ranks, except those whose other ranks may still be training."""
        for replica in state.replicas:
            if not replica.done_ranks or replica.state not in RANKS_RUN:
                continue
            reports_no_progress = replica.id not in self._timers.step_times and replica.id in self._timers.stepped_at
            if not reports_no_progress and not self._timers.optimizer_runs(replica.id, now):
                yield replica
