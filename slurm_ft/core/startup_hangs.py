"""Finds the replicas that hang before their first progress.

A replica that has not started to train hangs only once no rank has worked for the startup timeout (startups.py). A
first attempt may be meant to wait, such as for its data. So it needs peers that train, or a timeout from the user.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping

from slurm_ft.core.hang_timers import HangTimers
from slurm_ft.core.phases import AFTER_TRAINING, STEPLESS_PHASES
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.startups import StartupActivity
from slurm_ft.core.state import Replica, RunState, State
from slurm_ft.core.timeouts import GRACE_FACTOR, startup_limit


def stuck_at_start(
    started: Mapping[int, float], joined: Iterable[int], peers_train: bool, now: float, limit: float
) -> dict[int, float]:
    """Returns the replicas that hang during startup, each with the seconds since its ranks started.

    `started` has the start times of the replicas without progress. Those in `joined` have created their torchft Manager
    and are exempt, because they must wait for their peers' next sync step.
    """
    if not peers_train:
        return {}
    exempt = set(joined)
    return {replica: now - t for replica, t in started.items() if replica not in exempt and now - t > limit}


class StartupHangs:
    """Judges the starting replicas. `now` is monotonic time, and `wall` is the time on the event log's clock."""

    def __init__(self, timers: HangTimers, activity: StartupActivity, startup_timeout: float) -> None:
        self._timers = timers
        self._activity = activity
        self._startup_timeout = startup_timeout  # 0 unless the user has set it
        self._idle_until: dict[int, float] = {}  # on the event log's clock

    def idled(self, replica: int, wall: float) -> None:
        """Records that a replica of a mesh is outside of its training, so that its start has not begun yet."""
        self._idle_until[replica] = wall

    def find(self, state: RunState, progress: RunProgress, now: float, wall: float) -> Iterator[tuple[int, float, str]]:
        """Yields (replica, seconds since its start, message) for each replica that hangs."""
        if state.training_is_finished:
            return
        starting = [self._without_idle_time(r) for r in state.replicas if r.state is State.RUNNING]
        if not starting:
            return
        limit = self._startup_timeout or startup_limit(self._timers.hang_after, state.longest_startup)
        members = progress.members
        peers_train = state.uses_torchft and any(r.state is State.TRAINING for r in state.replicas)
        with_manager = [r for r in starting if r.id in members]
        self._record_waits(with_manager, now)
        joined = [r.id for r in with_manager if self._catches_up(r, now, wall)]
        behind_peers = stuck_at_start({r.id: r.since for r in starting}, joined, peers_train, wall, limit)

        for replica in starting:
            seconds = wall - replica.since
            if seconds <= limit:
                continue
            # A member of the quorum may idle while it waits for its peers. If they train, it is judged by them.
            has_waited = now - self._timers.waited_at.get(replica.id, -math.inf) < limit
            may_idle = replica.id in members and (peers_train or has_waited)
            idle = None if may_idle else self._activity.idle_seconds(replica, starting)
            message = self._judge(replica, seconds, idle, limit, is_behind_peers=replica.id in behind_peers)
            if message is not None:
                yield replica.id, seconds, message

    def _judge(
        self, replica: Replica, seconds: float, idle: float | None, limit: float, is_behind_peers: bool
    ) -> str | None:
        """Describes the hang of a replica whose start has taken longer than `limit`, or returns None if it may go on.

        `idle` is the time for which no rank has worked, or None if that is unknown or proves nothing.
        """
        message = f"hang: training did not start within {seconds:.0f} s"
        if idle is None:
            return message if is_behind_peers else None
        if idle < limit:
            return None
        if is_behind_peers or self._must_start(replica):
            return f"{message}, and no rank has computed, read or written for {idle:.0f} s"
        return None

    def _without_idle_time(self, replica: Replica) -> Replica:
        """Returns the replica as if it had started when it was last outside of the training, if that is later."""
        idle_until = self._idle_until.get(replica.id, -math.inf)
        return replica.to(replica.state, max(replica.since, idle_until))

    def _must_start(self, replica: Replica) -> bool:
        """Returns whether idling is a hang although no peer is kept waiting."""
        may_wait = not {AFTER_TRAINING, *STEPLESS_PHASES}.isdisjoint(replica.phases.values())
        if may_wait:
            return False
        return replica.attempt > 1 or self._startup_timeout > 0

    def _record_waits(self, replicas: Iterable[Replica], now: float) -> None:
        """Notes which of these replicas are waiting for a quorum, or voting in vain."""
        for replica in replicas:
            if self._timers.all_ranks_wait(replica) or self._timers.is_voting(replica.id, now):
                self._timers.waited_at[replica.id] = now

    def _catches_up(self, replica: Replica, now: float, wall: float) -> bool:
        """Returns whether a replica without a commit may still be compiling, or is waiting for its peers."""
        timers = self._timers
        active_at = timers.waited_at.get(replica.id, -math.inf)
        if times := timers.step_times.get(replica.id):
            active_at = max(active_at, times.moved_at)
        return min(wall - replica.since, now - active_at) <= GRACE_FACTOR * timers.hang_after
