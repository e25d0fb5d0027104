"""Detects hung replicas from their progress and that of their peers.

A replica can hang during its training (training_watch.py), while its peers need it to save for a stop (stop_hangs.py),
before its first progress (startup_hangs.py), or after some of its ranks have exited (exit_hangs.py).

A program that reports neither steps nor commits is judged by its optimizer steps. It cannot announce an evaluation, so
it is restarted only if the user has set `hang_after`; controller/detect/alerts.py reports its stall in any case.
Without torchft, the same holds in a phase without steps, where no peer is kept waiting. A script that has finished its
training never hangs, and neither does a replica of a mesh outside of `as_rank`.

Ranks whose peers have succeeded may still export the model. Their work renews the timeout (agent/finishing.py).

A new controller resets each replica's timer and gets its step time from the agents.
"""

from __future__ import annotations

from collections.abc import Iterator

from slurm_ft.core.exit_hangs import ExitHangs
from slurm_ft.core.hang_timers import HangTimers
from slurm_ft.core.phases import AFTER_TRAINING, STEPLESS_PHASES
from slurm_ft.core.progress import ReplicaProgress, RunProgress
from slurm_ft.core.shared_pauses import SharedPauses
from slurm_ft.core.startup_hangs import StartupHangs
from slurm_ft.core.startups import StartupActivity
from slurm_ft.core.state import RANKS_RUN, Replica, RunState, State
from slurm_ft.core.stop_hangs import blocking_stop
from slurm_ft.core.training_watch import TrainingWatch

FINISHING_HINT = f'; if the script has more to do after its training, call report_phase("{AFTER_TRAINING}") first'


def is_finishing(replica: Replica, state: RunState) -> bool:
    """Returns whether peers of the replica's ranks have succeeded, so that no more training steps can follow."""
    if replica.state not in RANKS_RUN:
        return False
    peers_wait_at_exit = any(other.has_left_loop for other in state.replicas)  # to write the final model
    return bool(replica.done_ranks) or state.training_is_finished or peers_wait_at_exit


def _with_exited(state: RunState, idle: list[Replica], wall: float) -> RunState:
    """Returns the state by which the peers of idle replicas are judged: as if those had exited."""
    for replica in idle:
        state = state.with_replica(replica.to(State.DONE, wall))
    return state


def _describe_hang(seconds: float, progress: ReplicaProgress) -> str:
    message = f"hang: no progress for {seconds:.0f} s"
    if progress.step is not None:
        return f"{message} at training step {progress.step}"
    if progress.optimizer_steps:
        return f"{message} after {max(progress.optimizer_steps.values())} optimizer steps"
    return message


class HangDetector:
    """Tracks the progress of all replicas. The arguments come from `Policy`; `now` is always monotonic time."""

    def __init__(
        self,
        hang_after: float,
        min_replicas: int,
        restarts_unreported: bool = False,
        startup_timeout: float = 0.0,
        outage_timeout: float = 0.0,
        save_within: float = 0.0,
    ) -> None:
        self.startups = StartupActivity()
        self.pauses = SharedPauses()
        self._hang_after = hang_after
        self._save_within = save_within
        self._restarts_unreported = restarts_unreported
        self._timers = HangTimers(hang_after)
        self._training = TrainingWatch(self._timers, self.pauses, min_replicas, outage_timeout)
        self._startup = StartupHangs(self._timers, self.startups, startup_timeout)
        self._exit = ExitHangs(self._timers)

    # Signs of life

    def started(self, replica: int) -> None:
        """Forgets the replica's previous attempt."""
        self._timers.forget(replica)
        self._exit.forget(replica)
        self.startups.forget(replica)
        self.pauses.forget(replica)

    def moved(self, replica: int, now: float, steps: int = 1, step_seconds: float = 0.0) -> None:
        """Records that the replica reported a training step or a commit."""
        self._timers.reported(replica, now, steps, step_seconds)

    def vote_failed(self, replica: int, now: float) -> None:
        """Records a failed vote, which shows only that the replica is alive."""
        self._timers.vote_failed(replica, now)

    def held_back(self, now: float) -> None:
        """Restarts the timers of the replicas that vote in vain while a newer state is awaited, which has a timeout."""
        self._timers.excuse_voters(now)

    def optimizer_stepped(self, replica: int, now: float) -> None:
        """Records an optimizer step, which may stand in for the reports of a program that makes none."""
        self._timers.optimizer_stepped(replica, now, may_count_as_move=self._restarts_unreported)

    def restore_step_time(self, replica: int, seconds: float) -> None:
        """Uses an agent's median time between progress reports if this controller has not measured any."""
        self._timers.restore_step_time(replica, seconds)

    def waits(self, replica: int, index: int, ranks: int) -> None:
        """Records how many ranks on one node of the replica are waiting for a quorum."""
        self._timers.set_waiting_ranks(replica, index, ranks)

    def adopted(self, replica: int, now: float) -> None:
        """Starts the timer of a replica that was already training when this controller took over."""
        self._timers.adopt(replica, now)

    def excuse(self, replica: int, now: float) -> None:
        """Restarts the timer of a replica that waits as it was told to. That is no evidence against its peers."""
        self._timers.excuse(replica, now)

    def worked(self, replica: int, now: float) -> None:
        """Restarts the timers of a finishing replica."""
        self._timers.excuse(replica, now)
        self._exit.worked(replica, now)

    def came_back(self, replica: int, now: float) -> None:
        """Ends the stall of a replica whose ranks have all joined a quorum, before it can report a commit."""
        self._timers.excuse_if_stalled(replica, now)

    def reset_timers(self, now: float) -> None:
        """Restarts all hang timers after a stall that the replicas did not cause."""
        self._timers.reset(now)

    def all_ranks_wait(self, replica: Replica) -> bool:
        """Returns whether all ranks of the replica wait for a quorum."""
        return self._timers.all_ranks_wait(replica)

    # Finding hangs

    def find(self, state: RunState, progress: RunProgress, now: float, wall: float) -> Iterator[tuple[int, float, str]]:
        """Brings the timers up to date, and yields (replica, seconds without progress, message) for each hung replica.

        `now` is monotonic time, and `wall` is the time on the event log's clock.
        """
        if self._hang_after <= 0:
            return
        idle = [replica for replica in state.replicas if progress.is_outside_training(replica)]
        self._excuse_idle(idle, now, wall)
        state = _with_exited(state, idle, wall)
        exempt = self._exempt(state)
        self._timers.restart(exempt, now)  # the timeout starts when the phase ends

        hung = self._training.check(state, progress, exempt, now)
        if not hung:
            hung = blocking_stop(state, self._timers, self._save_within, now, wall)
        self._exit.update(state, now)
        for number, seconds in self._exit.find(state, now):
            if number not in hung and number not in exempt:
                message = f"hang: no progress for {seconds:.0f} s after some ranks exited with code 0"
                yield number, seconds, message + FINISHING_HINT
        for number, seconds in hung.items():
            message = _describe_hang(seconds, progress.of(number))
            if is_finishing(state.replicas[number], state):
                message += FINISHING_HINT
            yield number, seconds, message
        yield from self._startup.find(state, progress, now, wall)

    def _excuse_idle(self, idle: list[Replica], now: float, wall: float) -> None:
        """Restarts the timers of the replicas that are outside of a training."""
        for replica in idle:
            self._timers.excuse(replica.id, now)
            self._startup.idled(replica.id, wall)

    def _exempt(self, state: RunState) -> set[int]:
        """Returns the replicas whose current phase may take any time."""
        stepless_is_timed = state.uses_torchft or self._restarts_unreported
        phases = {AFTER_TRAINING}
        if not stepless_is_timed:
            phases |= STEPLESS_PHASES
        return {r.id for r in state.replicas if not phases.isdisjoint(r.phases.values())}
