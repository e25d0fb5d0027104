"""Estimates how long a run needs to save a checkpoint, and decides whether a request deserves more time.

Unless `--save-within` fixes the time, a request is extended:

- while ranks that will save keep training or are evaluating, for up to the `save` timeout;
- while a training step is under way, for four step times and at least `save_within`. With torchft, or before the step
  time is known, `--hang-after` is added;
- while a checkpoint is being written, or the steps pause after `--save-signal`, for up to the `save` timeout or three
  times the duration of recent checkpoints.

A checkpoint that completes after the deadline still counts. With a constant global batch, the step time follows the
number of replicas (step_times.py).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from itertools import islice
from typing import NamedTuple

from slurm_ft.core.checkpoints import SHARED, Index
from slurm_ft.core.phases import STEPLESS_PHASES
from slurm_ft.core.progress import ReplicaProgress
from slurm_ft.core.saves import PendingSave
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import RANKS_RUN, Replica, RunState, State
from slurm_ft.core.step_times import StepTimes, stretch
from slurm_ft.core.timeouts import hang_timeout_or_default
from slurm_ft.util.statistics import median_low

STEPS = 4
"""Step times until a write begins: the current step, two for the ranks to agree, and a margin."""
WRITES = 3
"""Write times until it ends: a periodic checkpoint in progress, the requested one, and a margin."""
RECENT_WRITES = 3
MIN_SAMPLES = 5


class _Limits(NamedTuple):
    """The seconds that a replica may take for what it is doing."""

    step: float  # the usual time of a training step, or 0 if it is unknown
    stall: float  # the longest time between two steps
    first_step: float  # this may include compilation
    write: float


class _Changes:
    """Times the changes of one counter per replica."""

    def __init__(self) -> None:
        self.times: dict[int, StepTimes] = {}
        self._last: dict[int, tuple[int, int]] = {}

    def sample(self, replica: int, attempt: int, count: int, sharers: int, now: float) -> None:
        last = self._last.get(replica)
        if not count or last == (attempt, count):
            return
        self._last[replica] = attempt, count
        if last and last[0] == attempt:
            self.times[replica].sharers = sharers
            self.times[replica].moved(now)
        else:
            self.times[replica] = StepTimes(now)

    @property
    def is_reliable(self) -> bool:
        return any(len(times.steps) >= MIN_SAMPLES for times in self.times.values())

    def seconds(self, sharers: int) -> float:
        """Returns the usual time between changes in the slowest replica if so many share each step, or 0.

        A replica's first intervals may include startup and compilation, so they count only while no replica has more.
        """
        samples = [times.expected(sharers) for times in self.times.values() if times.steps]
        reliable = [steps for steps in samples if len(steps) >= MIN_SAMPLES]
        return max(map(median_low, reliable or samples), default=0.0)


class SaveTime:
    """Estimates the time that a checkpoint takes from the run's steps and earlier writes. Times are Unix times.

    `syncs_early` means that the program saves without waiting for its next sync step. `sharers` returns how many
    replicas now divide a constant global batch, or 0 without one.
    """

    def __init__(self, policy: Policy, index: Index, syncs_early: bool, sharers: Callable[[], int] = int) -> None:
        self._sharers = sharers
        self._reported_seconds = 0.0  # the agents' step time
        self._policy = policy
        self._index = index
        self._syncs_early = syncs_early
        self._steps = _Changes()
        self._syncs = _Changes()
        self._steps_left: dict[int, float] = {}  # by replica

    def sample(self, replicas: Iterable[tuple[int, ReplicaProgress]], now: float) -> None:
        """Measures step times. Call it about once per heartbeat interval."""
        sharers = self._sharers()
        self._reported_seconds = 0.0
        for number, progress in replicas:
            votes = progress.votes.get(progress.attempt, 0)
            steps = progress.step or max(progress.optimizer_steps.values(), default=0) or votes
            self._steps.sample(number, progress.attempt, steps, sharers, now)
            self._syncs.sample(number, progress.attempt, votes, sharers, now)
            self._steps_left[number] = progress.step_facts.get("total_steps", math.inf) - steps
            self._reported_seconds = max(self._reported_seconds, progress.report_seconds)

    def _step_seconds(self, sharers: int) -> float:
        """Returns the usual time of a training step that so many replicas share, or 0 if it is unknown."""
        measured = self._steps.seconds(sharers)
        if not sharers or self.is_reliable:
            return measured
        # The controller changes when a job leaves, and needs many of the long steps that follow to time them.
        return max(measured, self._reported_seconds * stretch(self._sharers(), sharers))

    @property
    def is_reliable(self) -> bool:
        """Whether this controller has timed enough steps."""
        return self._steps.is_reliable

    @property
    def remaining_seconds(self) -> float:
        """The time until the training's last step, or infinity if that is unknown."""
        steps = max(self._steps_left.values(), default=math.inf)
        step_seconds = self._step_seconds(self._sharers())
        return max(0, steps) * step_seconds if step_seconds else math.inf

    @property
    def write_seconds(self) -> float:
        """The duration of the longest recent checkpoint, or 0 if none was timed."""
        recent = (
            checkpoint
            for known in self._index.owners.values()
            for checkpoint in islice(reversed(known.values()), RECENT_WRITES)
        )
        return max((checkpoint.seconds for checkpoint in recent), default=0.0)

    @property
    def write_timeout(self) -> float:
        return max(self._policy.save_timeout, WRITES * self.write_seconds)

    @property
    def seconds(self) -> float:
        """The time to allow from a request to its complete checkpoint."""
        return self._seconds(self._sharers())

    def seconds_with(self, replicas: int) -> float:
        """Returns what `seconds` would be if no more than so many replicas were left."""
        return self._seconds(min(replicas, self._sharers()))

    def _seconds(self, sharers: int) -> float:
        until_sync = 0.0 if self._syncs_early else self._syncs.seconds(sharers)
        until_write = until_sync + STEPS * self._step_seconds(sharers)
        return max(self._policy.save_within, until_write + WRITES * self.write_seconds)

    def is_whole(self, request: str) -> bool:
        """Returns whether one of our writers has completed it. A script's own code may need a particular replica."""
        newest = self._index.newest(SHARED)
        return newest is not None and newest.id == request and bool(newest.format)

    def deadline(self, state: RunState, now: float) -> float:
        """Returns until when the progress so far justifies waiting for the open request."""
        save = state.save
        assert save is not None
        limits = self._limits(state)
        deadlines = [save.began + self.seconds]
        deadlines += [write.t + limits.write for write in state.writes.active(state.running)]
        for number in state.awaited_snapshots:
            deadlines.append(save.answered_at + self.seconds)
            if _takes_no_steps(state.replicas[number]):
                deadlines.append(save.began + limits.write)

        responders = {number for number, _ in save.ranks}
        for replica in _awaited_replicas(state, save):
            if replica.id in responders:
                deadline = self._deadline_of_responder(replica, save, limits)
            else:
                deadline = self._deadline_after_signal(replica, save, limits, now)
            if deadline is not None:
                deadlines.append(deadline)
        # Extend a little at a time, so that the wait ends soon after the progress does.
        return min(max(deadlines), now + self._policy.save_within)

    def _limits(self, state: RunState) -> _Limits:
        policy = self._policy
        hang_after = hang_timeout_or_default(policy)
        step = self._step_seconds(self._sharers())
        stall = max(policy.save_within, STEPS * step)
        if state.uses_torchft or not step:  # a sync step may be waiting for a transfer or a hung peer
            stall += hang_after
        first_step = max(stall, policy.save_within + hang_after)
        return _Limits(step=step, stall=stall, first_step=first_step, write=self.write_timeout)

    def _deadline_of_responder(self, replica: Replica, save: PendingSave, limits: _Limits) -> float | None:
        """Returns until when to wait for a replica whose ranks will answer the request, if it earns more time."""
        times = self._steps.times.get(replica.id)
        latest = save.began + self._policy.save_timeout
        if replica.state is State.RUNNING:
            moved_at = max(save.began, times.moved_at if times else 0.0)
            return min(moved_at + limits.first_step, latest)
        if _takes_no_steps(replica):
            return save.began + limits.write
        if times is None:
            return None
        return min(times.moved_at + limits.stall, latest)  # it is worth waiting for as long as it takes steps

    def _deadline_after_signal(self, replica: Replica, save: PendingSave, limits: _Limits, now: float) -> float | None:
        """Like `_deadline_of_responder`, for ranks that only got a signal, and so report nothing."""
        if replica.state is State.RUNNING:
            return None
        times = self._steps.times.get(replica.id)
        # If their steps pause after the signal, they are writing.
        has_paused = times is not None and save.began - limits.stall < times.moved_at < now - 2 * limits.step
        if has_paused or _takes_no_steps(replica):
            return save.began + limits.write
        return None


def _takes_no_steps(replica: Replica) -> bool:
    """Returns whether the replica is evaluating, restoring or saving."""
    return not STEPLESS_PHASES.isdisjoint(replica.phases.values())


def _awaited_replicas(state: RunState, save: PendingSave) -> list[Replica]:
    """Returns the running replicas whose ranks have the request or its signal, and may still save."""
    # A replica in its first step may hold state from the keeper, so it is waited for unless a peer can save.
    peer_saves = state.uses_torchft and any(replica.state is State.TRAINING for replica in state.replicas)
    states = {State.TRAINING} if peer_saves else RANKS_RUN
    numbers = {number for number, _ in save.ranks | save.signalled}
    replicas = (state.replicas[number] for number in numbers)
    return [replica for replica in replicas if replica.state in states and save.asked(replica.id, replica.attempt)]
