"""Checks the training replicas for hangs.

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

The last torchft replica with the newest state gets the outage timeout, up to GRACE_FACTOR times `hang_after`. It gets
the latter while its peers are still in their first start.

A check has three steps:

1. Update: a replica's timer restarts when a good reason for its stall has ended.
2. Judge: the facts about each replica are collected in a `Stall`, to which the rules above apply.
3. Act: the timers of the replicas that have only waited for a hung one restart.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

from slurm_ft.core import holders
from slurm_ft.core.hang_timers import HangTimers
from slurm_ft.core.phases import STEPLESS_PHASES
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.shared_pauses import SharedPauses
from slurm_ft.core.state import FINAL, Replica, RunState, State
from slurm_ft.core.step_times import StepTimes
from slurm_ft.core.timeouts import GRACE_FACTOR
from slurm_ft.util.statistics import median

FACTOR = 20.0
"""A replica may stall for this many median step times, which is far more than healthy steps vary."""


# --- The rules, which change nothing ----------------------------------------------------------------------------------


def hang_timeout(times: StepTimes, peers: Iterable[StepTimes], hang_after: float) -> float:
    """Returns how many seconds a replica may stall. Uses the peers' step times if it has too few of its own."""
    usual = times.usual
    if not usual:
        usual = [seconds for peer in peers for seconds in peer.usual]
    if not usual:
        return GRACE_FACTOR * hang_after
    return max(hang_after, FACTOR * median(usual))


@dataclass(frozen=True)
class Stall:
    """What is known about one training replica since its last move, however recent that is.

    Attributes:
        replica: Its number.
        times: Its recent step times.
        seconds: The time since that move.
        is_stepless: It is saving or evaluating, so no training step is expected now.
        is_waiting: All its ranks have asked for a quorum.
        is_awaited: It keeps a quorum or the end of the job waiting.
    """

    replica: int
    times: StepTimes
    seconds: float
    is_stepless: bool
    is_waiting: bool
    is_awaited: bool


@dataclass(frozen=True)
class StallLimits:
    """How many seconds replicas may stall, given the step times of all of them."""

    hang_after: float
    all_times: Collection[StepTimes]

    @property
    def long(self) -> float:
        """The timeout for a stall that may well be intended."""
        return GRACE_FACTOR * self.hang_after

    def usual(self, stall: Stall) -> float:
        """Returns the timeout for one training step of this replica."""
        return hang_timeout(stall.times, self.all_times, self.hang_after)

    def is_overdue(self, stall: Stall) -> bool:
        """Returns whether the stall has exceeded its timeout, whoever is at fault."""
        if stall.seconds <= self.hang_after:  # no timeout is shorter
            return False
        if stall.is_stepless and stall.seconds <= self.long:
            return False
        return stall.seconds > self.usual(stall)


# --- Who is at fault -------------------------------------------------------------------------------------------------


def at_fault_alone(stalls: Sequence[Stall], limits: StallLimits) -> list[Stall]:
    """Returns the suspects of a run in which no peer trains or will rejoin."""
    overdue = [stall for stall in stalls if limits.is_overdue(stall)]
    return [stall for stall in overdue if stall.is_awaited or stall.seconds > limits.long]


def at_fault_among_peers(
    stalls: Sequence[Stall], limits: StallLimits, is_quorum_requested: bool, now: float
) -> list[Stall]:
    """Returns the overdue replicas that keep a quorum waiting, or whose peers have kept moving."""
    overdue = []
    healthy = []
    for stall in stalls:
        if limits.is_overdue(stall):
            overdue.append(stall)
        elif not stall.is_stepless:
            healthy.append(stall)

    def is_at_fault(stall: Stall) -> bool:
        if stall.is_waiting:
            return False
        if is_quorum_requested or stall.is_awaited:
            return True
        return any(peer.times.moves(now, stall.seconds / 2) for peer in healthy)

    return [stall for stall in overdue if is_at_fault(stall)]


def first_of_deadlock(stalls: Sequence[Stall], limits: StallLimits) -> Stall | None:
    """Returns the first replica to stall, if all have stalled for too long. Those that wait for a quorum come last."""
    for stall in stalls:
        if stall.seconds <= max(limits.long, limits.usual(stall)):
            return None
    return max(stalls, key=lambda stall: (not stall.is_waiting, stall.seconds), default=None)


# --- Who is spared nevertheless --------------------------------------------------------------------------------------


def without_shared_pauses(
    suspects: Sequence[Stall], limits: StallLimits, pauses: SharedPauses, state: RunState
) -> list[Stall]:
    """Spares the replicas that are within their timeout, not counting a pause that their peers have shared."""
    shared = pauses.shared({stall.replica: stall.times.moved_at for stall in suspects}, state)
    remaining = []
    for stall in suspects:
        usual_step = median(stall.times.usual) if stall.times.usual else 0.0
        pause = max(0.0, shared[stall.replica] - usual_step)
        if stall.seconds - pause > limits.usual(stall):
            remaining.append(stall)
    return remaining


def without_last_holder(
    suspects: Sequence[Stall], limits: StallLimits, outage_timeout: float, state: RunState
) -> list[Stall]:
    """Spares the replica whose restart would lose the newest state, until the outage timeout."""
    newest = max(suspects, key=lambda stall: (state.replicas[stall.replica].sync_steps, -stall.seconds))
    holder = state.replicas[newest.replica]
    leaving = {stall.replica for stall in suspects}
    is_needed = holder.sync_steps > 0 and holders.is_needed_as_donor(holder, state, leaving=leaving)

    # Peers that are only starting could not share its pause, and it would have been spared without them.
    peers = [replica for replica in state.replicas if replica.id != holder.id]
    is_first = all(peer.attempt <= 1 and peer.committed is None for peer in peers)
    limit = limits.long if is_first else min(outage_timeout, limits.long)
    if is_needed and newest.seconds < limit:
        return [stall for stall in suspects if stall is not newest]
    return list(suspects)


# --- Applying them ----------------------------------------------------------------------------------------------------


class TrainingWatch:
    """Follows the training replicas from one check to the next. `now` is monotonic time."""

    def __init__(self, timers: HangTimers, pauses: SharedPauses, min_replicas: int, outage_timeout: float) -> None:
        self._timers = timers
        self._pauses = pauses
        self._min_replicas = min_replicas
        self._outage_timeout = outage_timeout
        # As of the last update:
        self._in_phase: set[int] = set()  # one without steps
        self._phase_ended_at: dict[int, float] = {}
        self._waiting: frozenset[int] = frozenset()  # for a quorum, with all their ranks
        self._has_enough_replicas = True  # running or starting, for a quorum

    def check(self, state: RunState, progress: RunProgress, exempt: set[int], now: float) -> dict[int, float]:
        """Updates the timers, and returns the hung replicas, each with the seconds since its last progress.

        Those in `exempt` are in a phase that may take any time.
        """
        timers = self._timers
        self._update_phases(state, now)
        if all(now - times.moved_at <= timers.hang_after for times in timers.step_times.values()):
            self._update_replica_count(state, now)
            self._waiting = frozenset()
            return {}  # fast path

        self._excuse_phases()
        self._update_waits(state, now)

        stalls = self._collect_stalls(state, progress, exempt, now)
        limits = StallLimits(timers.hang_after, timers.step_times.values())
        suspects = self._at_fault(stalls, limits, state, now)
        if not suspects:
            suspects = self._check_deadlock(stalls, limits, state, now)
        hung = {stall.replica: stall.seconds for stall in suspects if not timers.optimizer_runs(stall.replica, now)}

        if hung:
            for number in self._waiting - hung.keys():  # they have stalled for just as long, and need a moment to go on
                timers.excuse(number, now)
        return hung

    def _check_deadlock(self, stalls: list[Stall], limits: StallLimits, state: RunState, now: float) -> list[Stall]:
        """Returns the replica whose restart may end a deadlock, if there is one, and then restarts all timers."""
        had_enough_replicas = self._has_enough_replicas
        self._update_replica_count(state, now)
        if not had_enough_replicas or not self._has_enough_replicas:  # the lack of a quorum explains the stalls
            return []
        first = first_of_deadlock(stalls, limits)
        if first is None:
            return []
        if not state.training_is_finished:
            self._timers.reset(now)  # the others may only have been waiting for this replica
        return [first]

    # --- Updating -----------------------------------------------------------------------------------------------------

    def _update_replica_count(self, state: RunState, now: float) -> None:
        """Notes whether enough replicas remain for a quorum. Restarts all timers when that becomes true again."""
        has_enough = state.active_count >= state.required_replicas(self._min_replicas)
        if has_enough and not self._has_enough_replicas:
            self._timers.reset(now)
        self._has_enough_replicas = has_enough

    def _update_phases(self, state: RunState, now: float) -> None:
        """Notes the ends of phases at every check, because a stall may become too long only in the step after one."""
        in_phase = {r.id for r in state.replicas if not STEPLESS_PHASES.isdisjoint(r.phases.values())}
        self._phase_ended_at |= dict.fromkeys(self._in_phase - in_phase, now)
        self._in_phase = in_phase

    def _excuse_phases(self) -> None:
        """Restarts timers at the end of an evaluation or a save, which must not count against the shorter timeout."""
        for number, ended_at in self._phase_ended_at.items():
            times = self._timers.step_times.get(number)
            if times is not None and times.moved_at < ended_at:
                self._timers.excuse(number, ended_at)
        self._phase_ended_at = {}

    def _update_waits(self, state: RunState, now: float) -> None:
        """Notes which replicas wait for a quorum. A wait that has ended was no fault of the replica's own."""
        waiting = frozenset(r.id for r in state.replicas if self._timers.all_ranks_wait(r))
        for number in self._waiting - waiting:
            self._timers.excuse_if_stalled(number, now)
        self._waiting = waiting

    # --- Judging, which changes nothing -------------------------------------------------------------------------------

    def _collect_stalls(self, state: RunState, progress: RunProgress, exempt: set[int], now: float) -> list[Stall]:
        """Returns the facts about each training replica that has moved at least once."""
        has_result = state.training_is_finished and bool(state.writes.final_writer)
        may_have_to_write_result = _is_alone(state) and not has_result
        stalls = []
        for number in frozenset(r.id for r in state.replicas if r.state is State.TRAINING):
            times = self._timers.step_times.get(number)
            if times is None:
                continue
            replica = state.replicas[number]
            is_waiting = number in self._waiting
            # That the peers have finished early must not prolong a hang, and with it the job.
            delays_end = not is_waiting and progress.is_left_behind(replica, state)
            delays_quorum = number in progress.awaited and not may_have_to_write_result
            stall = Stall(
                replica=number,
                times=times,
                seconds=now - times.moved_at,
                is_stepless=number in exempt or _is_stepless(replica, state),
                is_waiting=is_waiting,
                is_awaited=delays_end or delays_quorum,
            )
            stalls.append(stall)
        return stalls

    def _at_fault(self, stalls: list[Stall], limits: StallLimits, state: RunState, now: float) -> list[Stall]:
        """Returns the replicas that have stalled by their own fault, and that no rule spares."""
        alone = _is_alone(state)
        if alone:
            suspects = at_fault_alone(stalls, limits)
        else:
            suspects = at_fault_among_peers(stalls, limits, is_quorum_requested=bool(self._waiting), now=now)
        suspects = without_shared_pauses(suspects, limits, self._pauses, state)
        suspects = [stall for stall in suspects if not self._timers.is_voting(stall.replica, now)]
        if suspects and not alone:
            suspects = without_last_holder(suspects, limits, self._outage_timeout, state)
        return suspects


def _is_alone(state: RunState) -> bool:
    """Returns whether a training replica has no peer that trains or will rejoin."""
    if state.training_is_finished:  # the rest may be writing the last checkpoint
        return True
    return sum(replica.state not in FINAL for replica in state.replicas) == 1


def _is_stepless(replica: Replica, state: RunState) -> bool:
    """Returns whether the replica is not expected to take training steps now."""
    is_in_phase = not STEPLESS_PHASES.isdisjoint(replica.phases.values())
    return is_in_phase or state.is_writing(replica)
