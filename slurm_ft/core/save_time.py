"""Estimates how long a run needs to save a checkpoint, and decides whether a request deserves more time.

Unless `--save-within` fixes the time, a request is extended:

- while ranks that will save keep training or are evaluating, for up to the `save` timeout;
- while a training step is under way, for four step times and at least `save_within`. With torchft, or before the step
  time is known, `--hang-after` is added;
- while a checkpoint is being written, or the steps pause after `--save-signal`, for up to the `save` timeout or three
  times the duration of recent checkpoints.

A checkpoint that completes after the deadline still counts.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from itertools import islice

from slurm_ft.core.checkpoints import SHARED, Index
from slurm_ft.core.phases import STEPLESS_PHASES
from slurm_ft.core.progress import ReplicaProgress
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import RANKS_RUN, RunState, State
from slurm_ft.core.step_times import StepTimes
from slurm_ft.core.timeouts import HANG_AFTER
from slurm_ft.util.statistics import median_low

STEPS = 4
"""Step times until a write begins: the current step, two for the ranks to agree, and a margin."""
WRITES = 3
"""Write times until it ends: a periodic checkpoint in progress, the requested one, and a margin."""
RECENT_WRITES = 3
MIN_SAMPLES = 5


class _Changes:
    """Times the changes of one counter per replica."""

    def __init__(self) -> None:
        self.times: dict[int, StepTimes] = {}
        self._last: dict[int, tuple[int, int]] = {}

    def sample(self, replica: int, attempt: int, count: int, now: float) -> None:
        last = self._last.get(replica)
        if not count or last == (attempt, count):
            return
        self._last[replica] = attempt, count
        if last and last[0] == attempt:
            self.times[replica].moved(now)
        else:
            self.times[replica] = StepTimes(now)

    @property
    def seconds(self) -> float:
        """The usual time between changes in the slowest replica, or 0. A replica's first intervals may include startup
        and compilation, so they count only while no replica has more."""
        samples = [times.steps for times in self.times.values() if times.steps]
        return max(map(median_low, [steps for steps in samples if len(steps) >= MIN_SAMPLES] or samples), default=0.0)


class SaveTime:
    """`syncs_early` means that the program saves without waiting for its next sync step. Times are Unix times."""

    def __init__(self, policy: Policy, index: Index, syncs_early: bool) -> None:
        self._policy = policy
        self._index = index
        self._syncs_early = syncs_early
        self._steps = _Changes()
        self._syncs = _Changes()
        self._steps_left: dict[int, float] = {}  # by replica

    def sample(self, replicas: Iterable[tuple[int, ReplicaProgress]], now: float) -> None:
        """Measures step times. Call it about once per heartbeat interval."""
        for number, progress in replicas:
            votes = progress.votes.get(progress.attempt, 0)
            steps = progress.step or max(progress.optimizer_steps.values(), default=0) or votes
            self._steps.sample(number, progress.attempt, steps, now)
            self._syncs.sample(number, progress.attempt, votes, now)
            self._steps_left[number] = progress.step_facts.get("total_steps", math.inf) - steps

    @property
    def remaining_seconds(self) -> float:
        """The time until the training's last step, or infinity if that is unknown."""
        steps = max(self._steps_left.values(), default=math.inf)
        return max(0, steps) * self._steps.seconds if self._steps.seconds else math.inf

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
        until_sync = 0.0 if self._syncs_early else self._syncs.seconds
        return max(self._policy.save_within, until_sync + STEPS * self._steps.seconds + WRITES * self.write_seconds)

    def is_whole(self, request: str) -> bool:
        """Returns whether one of our writers has completed it. A script's own code may need a particular replica."""
        newest = self._index.newest(SHARED)
        return newest is not None and newest.id == request and bool(newest.format)

    def deadline(self, state: RunState, now: float) -> float:
        """Returns until when the progress so far justifies waiting for the open request."""
        save = state.save
        policy = self._policy
        assert save is not None
        longest_write = self.write_timeout
        deadlines = [save.began + self.seconds]
        deadlines += [write.t + longest_write for write in state.writes.active(state.running)]
        for number in state.awaited_snapshots:
            deadlines.append(save.answered_at + self.seconds)
            if not STEPLESS_PHASES.isdisjoint(state.replicas[number].phases.values()):
                deadlines.append(save.began + longest_write)
        step_seconds = self._steps.seconds
        stall = max(policy.save_within, STEPS * step_seconds)
        if state.uses_torchft or not step_seconds:  # a sync step may be waiting for a transfer or a hung peer
            stall += policy.hang_after or HANG_AFTER
        responders = {number for number, _ in save.ranks}
        # A replica in its first step may hold state from the keeper, so it is waited for unless a peer can save.
        peer_saves = state.uses_torchft and any(replica.state is State.TRAINING for replica in state.replicas)
        awaited = {State.TRAINING} if peer_saves else RANKS_RUN
        for number in responders | {number for number, _ in save.signalled}:
            replica = state.replicas[number]
            times = self._steps.times.get(number)
            if replica.state not in awaited or not save.asked(number, replica.attempt):
                continue
            if replica.state is State.RUNNING:  # in its first step, which may include compilation
                moved_at = max(save.began, times.moved_at if times else 0.0)
                first_step = max(stall, policy.save_within + (policy.hang_after or HANG_AFTER))
                if number in responders:
                    deadlines.append(min(moved_at + first_step, save.began + policy.save_timeout))
            elif not STEPLESS_PHASES.isdisjoint(replica.phases.values()):  # evaluating, restoring or saving
                deadlines.append(save.began + longest_write)
            elif times and number in responders:  # worth waiting for as long as it takes steps
                deadlines.append(min(times.moved_at + stall, save.began + policy.save_timeout))
            elif times and save.began - stall < times.moved_at < now - 2 * step_seconds:
                # Ranks that only got a signal report nothing. If their steps pause after it, they are writing.
                deadlines.append(save.began + longest_write)
        # Extend a little at a time, so that the wait ends soon after the progress does.
        return min(max(deadlines), now + policy.save_within)
