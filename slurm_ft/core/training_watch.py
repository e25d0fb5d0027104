"""Checks the training replicas for hangs, in three steps.

1. Update: a replica's timer restarts when a good reason for its stall has ended.
2. Judge: the facts about each replica are collected in a `Stall`, to which the rules of training_hangs.py apply.
3. Act: the timers of the replicas that have only waited for a hung one restart.
"""

from __future__ import annotations

from slurm_ft.core import training_hangs as rules
from slurm_ft.core.hang_timers import HangTimers
from slurm_ft.core.phases import STEPLESS_PHASES
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.shared_pauses import SharedPauses
from slurm_ft.core.state import FINAL, Replica, RunState, State
from slurm_ft.core.training_hangs import Stall, StallLimits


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
        first = rules.first_of_deadlock(stalls, limits)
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
            suspects = rules.at_fault_alone(stalls, limits)
        else:
            suspects = rules.at_fault_among_peers(stalls, limits, is_quorum_requested=bool(self._waiting), now=now)
        suspects = rules.without_shared_pauses(suspects, limits, self._pauses, state)
        suspects = [stall for stall in suspects if not self._timers.is_voting(stall.replica, now)]
        if suspects and not alone:
            suspects = rules.without_last_holder(suspects, limits, self._outage_timeout, state)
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
