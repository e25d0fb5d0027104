"""Records what needs the owner's attention although no rank has failed: a stall, or a loss that is not finite."""

from __future__ import annotations

import math
from collections.abc import Callable

from slurm_ft.core import notes
from slurm_ft.core.phases import AFTER_TRAINING, STEPLESS_PHASES
from slurm_ft.core.progress import ReplicaProgress, RunProgress
from slurm_ft.core.state import FINAL, Replica, RunState, State
from slurm_ft.core.step_times import StepTimes
from slurm_ft.core.timeouts import GRACE_FACTOR, HANG_AFTER
from slurm_ft.core.training_hangs import hang_timeout

LOSS_INTERVAL = 600.0
"""Seconds between two alerts about the loss, which may flap."""
WHEN_RESTARTED = "for when it is restarted, and --hang-after, see `slurm-ft docs how-it-works hangs`"


class StallTimer:
    """Times the pauses of a progress counter."""

    def __init__(self, count: int, now: float) -> None:
        self.step_times = StepTimes(now)
        self._count = count
        self._longest = 0.0

    def advance(self, count: int, now: float) -> bool:
        """Returns whether the counter has changed."""
        if count == self._count:
            return False
        self._count = count
        self._longest = max(self._longest, now - self.step_times.moved_at)
        self.step_times.moved(now)
        return True

    def limit(self, hang_after: float, paused: bool) -> float:
        """Returns the seconds without progress that count as a stall.

        That is the longest of `hang_after`, 20 usual steps, and twice the longest pause so far, such as for a
        checkpoint. Pauses raise it to at most ten times `hang_after`, which is also what an announced pause gets.
        """
        usual = math.inf if paused else 2 * self._longest
        return max(hang_timeout(self.step_times, (), hang_after), min(usual, GRACE_FACTOR * hang_after))


class Alerts:
    """Watches the progress and the loss of the run, and of each independent replica.

    `note(replica, **data)` records an event. There and in the timers, the replica None stands for the whole run. Stalls
    are reported even where a `hang_after` of 0 disables restarts.
    """

    def __init__(self, hang_after: float, note: Callable[..., object]) -> None:
        self._hang_after = hang_after or HANG_AFTER
        self._note = note
        self._timers: dict[int | None, StallTimer] = {}
        self._bad_loss: bool | None = None
        self._loss_noted = -math.inf

    def reset(self, now: float) -> None:
        """Restarts all timers after the controller itself was paused."""
        for timer in self._timers.values():
            timer.step_times.moved_at = now

    def worked(self, replica: int, now: float) -> None:
        """Restarts the timers of a finishing replica, and of the run."""
        for subject in self._timers.keys() & {replica, None}:
            self._timers[subject].step_times.moved_at = now

    def check(self, state: RunState, training: RunProgress, now: float) -> None:
        if state.stop or state.ended is not None:
            return
        self._check_loss(state, training, now)
        self._skip_finished(state, training, now)
        counts = {number: _count(progress) for number, progress in training.replicas.items()}
        finishing = state.uses_torchft and state.first_done is not None
        has_trained = any(progress.reports or progress.optimizer_steps for progress in training.replicas.values())
        if has_trained and not finishing:
            paused = any(_paused(state, replica) for replica in state.replicas)
            self._check_stall(None, sum(counts.values()), paused, training, now)
        if state.is_one_training or None not in self._timers:
            return
        # Independent replicas also stall one by one, and are not always restarted for it.
        for replica in state.replicas:
            if replica.state is State.TRAINING and len(state.replicas) > 1:
                self._check_stall(replica.id, counts.get(replica.id, 0), _paused(state, replica), training, now)
            else:
                self._timers.pop(replica.id, None)

    def _skip_finished(self, state: RunState, training: RunProgress, now: float) -> None:
        """Restarts the timers of scripts that continue after their training."""
        replicas = state.replicas
        finished: set[int | None] = {replica.id for replica in replicas if AFTER_TRAINING in replica.phases.values()}
        if not state.roles:  # the ranks of a Monarch job always look idle
            finished.update(replica.id for replica in replicas if training.is_outside_training(replica))
        elif any(map(_has_reached_end, training.replicas.values())):
            finished.add(None)
        if finished and all(replica.id in finished or replica.state in FINAL for replica in replicas):
            finished.add(None)
        for replica in finished & self._timers.keys():
            self._timers[replica].step_times.moved_at = now

    def _check_stall(self, replica: int | None, count: int, paused: bool, training: RunProgress, now: float) -> None:
        if replica not in self._timers:
            self._timers[replica] = StallTimer(count, now)
        timer = self._timers[replica]
        subject = "the run" if replica is None else f"replica {replica}"
        if timer.advance(count, now) and replica in training.stalls:
            self._note(replica, **notes.stall_ended(f"{subject} makes progress again"))
        seconds = now - timer.step_times.moved_at
        is_stalled = seconds > self._hang_after and seconds > timer.limit(self._hang_after, paused)
        if not is_stalled or replica in training.stalls:
            return
        others_move = now - self._timers[None].step_times.moved_at < seconds / 2
        if replica is None or others_move:  # otherwise the run's alert covers this replica
            text = f"{subject} is stalled: no progress for {seconds:.0f} s; {WHEN_RESTARTED}"
            self._note(replica, **notes.stalled(text, seconds))

    def _check_loss(self, state: RunState, training: RunProgress, now: float) -> None:
        bad = _first_with_bad_loss(training)
        is_first_check = self._bad_loss is None  # an earlier controller has then reported a bad loss
        if bad is None or is_first_check:
            self._bad_loss = bad is not None
        elif not self._bad_loss and now - self._loss_noted >= LOSS_INTERVAL:
            self._bad_loss = True
            self._loss_noted = now
            self._note_bad_loss(state, training, bad)

    def _note_bad_loss(self, state: RunState, training: RunProgress, number: int) -> None:
        progress = training.of(number)
        step = progress.loss_step or progress.step
        replica = None if state.roles else number  # a Monarch job reports one loss for the whole run
        subject = "the loss"
        if replica is not None and len(training.replicas) > 1:
            subject = f"the loss of replica {replica}"
        self._note(replica, **notes.bad_loss(f"{subject} is {progress.loss} at step {step}"))


def _first_with_bad_loss(training: RunProgress) -> int | None:
    """Returns the first replica whose loss is infinite or NaN, if any."""
    for number, progress in training.replicas.items():
        if progress.loss and not math.isfinite(progress.loss):
            return number
    return None


def _has_reached_end(progress: ReplicaProgress) -> bool:
    return (progress.step or 0) >= progress.step_facts.get("total_steps", math.inf)


def _count(progress: ReplicaProgress) -> int:
    """Returns a number that changes with any kind of progress."""
    return (progress.step or 0) + len(progress.committed) + progress.optimizer_moves


def _paused(state: RunState, replica: Replica) -> bool:
    return state.is_writing(replica) or not STEPLESS_PHASES.isdisjoint(replica.phases.values())
