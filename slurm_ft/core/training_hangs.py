"""Finds the replicas that hang during their training.

A replica moves when it reports a new training step or a commit, but not a failed vote. It hangs if it has not moved for
longer than both `hang_after` and FACTOR times its median step time, and one of these holds:

- A peer kept moving throughout the second half of that time. If all replicas stall together, they may be waiting for
  data or a checkpoint, and a restart would lose their state. A peer that has only just resumed proves nothing. A
  replica that waits for a quorum is exempt, since its peers may be in a long sync interval.
- A peer is waiting for a quorum that this replica has not asked to join, or has stopped waiting for it
  (controller/detect/quorum_waits.py).
- It is the only replica still training, and GRACE_FACTOR times `hang_after` has passed.
- All replicas have stalled for that long. They are deadlocked, and the one that stalled first is restarted.

The first two do not count a pause that the torchft peers have shared (shared_pauses.py). Only the last applies to a
replica that keeps voting: failed_votes.py and controller/detect/links.py find the one at fault.

If a stop runs out of time while peers wait for a quorum, a much shorter time replaces `hang_after`, so that they save.

The last torchft replica with the newest state gets the outage timeout, up to GRACE_FACTOR times `hang_after`. It gets
the latter while its peers are still in their first start.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from slurm_ft.core import holders
from slurm_ft.core.hang_timers import HangTimers
from slurm_ft.core.phases import STEPLESS_PHASES
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.shared_pauses import SharedPauses
from slurm_ft.core.state import FINAL, RunState, State
from slurm_ft.core.step_times import StepTimes
from slurm_ft.core.timeouts import GRACE_FACTOR
from slurm_ft.util.statistics import median

FACTOR = 20.0
"""A replica may stall for this many median step times, which is far more than healthy steps vary."""
LAST_CALL = 1 / 3
"""With this share of `save_within` left, a stop is out of time: it would have been extended at one half."""


def hang_timeout(times: StepTimes, peers: Iterable[StepTimes], hang_after: float) -> float:
    """Returns how many seconds a replica may stall. Uses the peers' step times if it has too few of its own."""
    usual = times.usual
    if not usual:
        usual = [seconds for peer in peers for seconds in peer.usual]
    if not usual:
        return GRACE_FACTOR * hang_after
    return max(hang_after, FACTOR * median(usual))


def hanging(
    step_times: Mapping[int, StepTimes],
    training: frozenset[int],
    stepless: frozenset[int],
    alone: bool,
    now: float,
    hang_after: float,
    waiting: frozenset[int] = frozenset(),
    awaited: Collection[int] = (),
) -> dict[int, float]:
    """Returns the hung replicas, each with the seconds since its last progress.

    `training` are the replicas that should make progress. Those in `stepless` are saving or evaluating, and get a
    longer timeout. Those in `waiting` have asked for a quorum, and those in `awaited` have kept one waiting. `alone`
    means that no other replica is training or will rejoin.
    """
    stalled = {replica: now - step_times[replica].moved_at for replica in training if replica in step_times}
    long_timeout = GRACE_FACTOR * hang_after
    hung = {}
    for replica, seconds in stalled.items():
        if seconds <= hang_after:  # no timeout is shorter
            continue
        limit = hang_timeout(step_times[replica], step_times.values(), hang_after)
        if replica in stepless:
            limit = max(limit, long_timeout)
        if seconds > limit:
            hung[replica] = seconds
    if alone:
        return {r: seconds for r, seconds in hung.items() if r in awaited or seconds > long_timeout}
    peers = [step_times[r] for r in stalled if r not in hung and r not in stepless]

    def is_at_fault(replica: int) -> bool:
        if replica in waiting:
            return False
        keeps_a_quorum_waiting = bool(waiting) or replica in awaited
        return keeps_a_quorum_waiting or any(peer.moves(now, hung[replica] / 2) for peer in peers)

    return {r: seconds for r, seconds in hung.items() if is_at_fault(r)}


def deadlocked(
    step_times: Mapping[int, StepTimes],
    training: frozenset[int],
    now: float,
    hang_after: float,
    waiting: frozenset[int] = frozenset(),
) -> dict[int, float]:
    """Returns the first replica to stall and its seconds without progress, if all have stalled for too long.

    Those in `waiting` come last.
    """
    stalled = {replica: now - step_times[replica].moved_at for replica in training if replica in step_times}
    for replica, seconds in stalled.items():
        timeout = hang_timeout(step_times[replica], step_times.values(), hang_after)
        if seconds <= max(GRACE_FACTOR * hang_after, timeout):
            return {}
    if not stalled:
        return {}
    first = max(stalled, key=lambda replica: (replica not in waiting, stalled[replica]))
    return {first: stalled[first]}


def _stepless(state: RunState) -> frozenset[int]:
    """Returns the replicas that are not expected to take training steps now."""
    in_phase = {r.id for r in state.replicas if not STEPLESS_PHASES.isdisjoint(r.phases.values())}
    writing = {r.id for r in state.replicas if state.is_writing(r)}
    return frozenset(in_phase | writing)


class TrainingHangs:
    """Judges the training replicas. `now` is monotonic time, and `wall` is the time on the event log's clock."""

    def __init__(
        self, timers: HangTimers, pauses: SharedPauses, min_replicas: int, outage_timeout: float, save_within: float
    ) -> None:
        self._timers = timers
        self._pauses = pauses
        self._hang_after = timers.hang_after
        self._min_replicas = min_replicas
        self._outage_timeout = outage_timeout
        self._last_call = LAST_CALL * save_within
        # As of the last check:
        self._evaluating: set[int] = set()
        self._waiting: frozenset[int] = frozenset()  # for a quorum, with all their ranks
        self._has_enough_replicas = True  # running or starting, for a quorum

    def find(
        self, state: RunState, progress: RunProgress, exempt: set[int], now: float, wall: float
    ) -> dict[int, float]:
        """Returns the hung replicas, each with the seconds since its last progress.

        Those in `exempt` are in a phase that may take any time.
        """
        hung = self._find_stalled(state, progress, exempt, now)
        if hung:
            return hung
        return self._find_blocking_stop(state, now, wall)

    def _find_stalled(self, state: RunState, progress: RunProgress, exempt: set[int], now: float) -> dict[int, float]:
        """Returns the replicas that have stalled by their own fault, or else the first of a deadlock."""
        if all(now - times.moved_at <= self._hang_after for times in self._timers.step_times.values()):
            self._quorum_possible(state, now)
            self._waiting = frozenset()
            return {}  # fast path

        self._track_evaluations(state, now)
        self._track_waits(state, now)
        training = frozenset(r.id for r in state.replicas if r.state is State.TRAINING)
        hung = self._find_at_fault(training, exempt, state, progress, now)
        if not hung and self._quorum_possible(state, now):
            hung = deadlocked(self._timers.step_times, training, now, self._hang_after, self._waiting)
            if hung and not state.training_is_finished:
                self._timers.reset(now)  # the others may only have been waiting for this replica
        hung = {r: seconds for r, seconds in hung.items() if not self._timers.optimizer_runs(r, now)}
        if hung:
            for number in self._waiting - hung.keys():  # they have stalled for just as long, and need a moment to go on
                self._timers.excuse(number, now)
        return hung

    def _track_evaluations(self, state: RunState, now: float) -> None:
        """Restarts the timers of replicas whose evaluation has ended. It must not count against the shorter timeout."""
        evaluating = {r.id for r in state.replicas if r.is_evaluating}
        for number in self._evaluating - evaluating:
            self._timers.excuse(number, now)
        self._evaluating = evaluating

    def _track_waits(self, state: RunState, now: float) -> None:
        """Notes which replicas wait for a quorum. A wait that has ended was no fault of the replica's own."""
        waiting = frozenset(r.id for r in state.replicas if self._timers.all_ranks_wait(r))
        for number in self._waiting - waiting:
            self._timers.excuse_if_stalled(number, now)
        self._waiting = waiting

    def _find_at_fault(
        self, training: frozenset[int], exempt: set[int], state: RunState, progress: RunProgress, now: float
    ) -> dict[int, float]:
        """Returns the stalled replicas that are at fault themselves, and that nothing speaks for sparing."""
        # Once a peer has finished, the rest may be writing the last checkpoint.
        alone = state.training_is_finished or sum(r.state not in FINAL for r in state.replicas) == 1
        stepless = _stepless(state) | exempt
        awaited = self._awaited(state, progress, alone)
        hung = hanging(
            self._timers.step_times, training, stepless, alone, now, self._hang_after, self._waiting, awaited
        )
        hung = self._without_shared(hung, state)
        hung = {r: seconds for r, seconds in hung.items() if not self._timers.is_voting(r, now)}
        if hung and not alone:
            hung = self._without_last_holder(hung, state)
        return hung

    def _awaited(self, state: RunState, progress: RunProgress, alone: bool) -> set[int]:
        """Returns the replicas that keep a quorum or the end of the job waiting."""
        # That the peers have finished early must not prolong a hang, and with it the job.
        awaited = {r.id for r in state.replicas if progress.is_left_behind(r, state)} - self._waiting
        has_result = state.training_is_finished and bool(state.writes.final_writer)
        may_have_to_write_result = alone and not has_result
        if not may_have_to_write_result:
            awaited |= progress.awaited.keys()
        return awaited

    def _without_shared(self, hung: dict[int, float], state: RunState) -> dict[int, float]:
        """Spares the replicas that are within their timeout, not counting a pause that their peers have shared."""
        step_times = self._timers.step_times
        shared = self._pauses.shared({number: step_times[number].moved_at for number in hung}, state)

        def is_hung(number: int) -> bool:
            times = step_times[number]
            usual_step = median(times.usual) if times.usual else 0.0
            pause = max(0.0, shared[number] - usual_step)
            return hung[number] - pause > hang_timeout(times, step_times.values(), self._hang_after)

        return {number: seconds for number, seconds in hung.items() if is_hung(number)}

    def _find_blocking_stop(self, state: RunState, now: float, wall: float) -> dict[int, float]:
        """Returns the stalled replicas without which their peers get no quorum for the checkpoint of a stop."""
        save = state.save
        if not state.stop or save is None:
            return {}
        has_time = save.due - wall >= self._last_call
        if save.answers or has_time:
            return {}
        if any(write.data.get("id") == save.id for write in state.writes.active(state.running)):
            return {}  # the checkpoint needs no further quorum
        training = [r for r in state.replicas if r.state is State.TRAINING]
        waiting = frozenset(r.id for r in training if self._timers.all_ranks_wait(r))
        # However many they are: the Lighthouse also needs a majority, and may wait for minutes for a late replica.
        if not waiting:
            return {}
        suspects = frozenset(r.id for r in training if not state.is_saving(r))
        hung = hanging(
            self._timers.step_times,
            suspects,
            stepless=frozenset(),
            alone=False,
            now=now,
            hang_after=self._last_call,
            waiting=waiting,
        )
        newest = max(state.replicas[number].sync_steps for number in waiting)
        return {number: seconds for number, seconds in hung.items() if state.replicas[number].sync_steps <= newest}

    def _without_last_holder(self, hung: dict[int, float], state: RunState) -> dict[int, float]:
        """Spares the replica whose restart would lose the newest state, until the outage timeout."""
        newest = max(hung, key=lambda number: (state.replicas[number].sync_steps, -hung[number]))
        holder = state.replicas[newest]
        is_needed = holder.sync_steps > 0 and holders.is_needed_as_donor(holder, state, leaving=hung)
        # Peers that are only starting could not share its pause, and it would have been spared without them.
        peers = [replica for replica in state.replicas if replica.id != newest]
        is_first = all(peer.attempt <= 1 and peer.committed is None for peer in peers)
        lone_limit = GRACE_FACTOR * self._hang_after
        limit = lone_limit if is_first else min(self._outage_timeout, lone_limit)
        if is_needed and hung[newest] < limit:
            return {number: seconds for number, seconds in hung.items() if number != newest}
        return hung

    def _quorum_possible(self, state: RunState, now: float) -> bool:
        """Returns whether enough replicas remain for a quorum. Resets the hang timers when that becomes true again."""
        had_enough = self._has_enough_replicas
        self._has_enough_replicas = state.active_count >= state.required_replicas(self._min_replicas)
        if self._has_enough_replicas and not had_enough:
            self._timers.reset(now)
        return self._has_enough_replicas
