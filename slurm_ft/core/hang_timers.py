"""Keeps the last signs of life of each replica, by which hangs.py judges it. `now` is always monotonic time."""

from __future__ import annotations

import math
from collections.abc import Iterable

from slurm_ft.core.state import RANKS_RUN, Replica
from slurm_ft.core.step_times import StepTimes


class HangTimers:
    """What the controller has last heard of each replica. All dictionaries are keyed by the replica's number.

    Attributes:
        hang_after: The shortest timeout. A sign of life counts for this many seconds.
        step_times: When the replica last moved, and how long its steps take. Missing until it has moved.
        stepped_at: The time of its last optimizer step.
        voted_at: The time of its last failed vote.
        waited_at: When it was last seen to wait for a good reason.
        waiting_ranks: How many ranks on each of its nodes wait for a quorum.
    """

    def __init__(self, hang_after: float) -> None:
        self.hang_after = hang_after
        self.step_times: dict[int, StepTimes] = {}
        self.stepped_at: dict[int, float] = {}
        self.voted_at: dict[int, float] = {}
        self.waited_at: dict[int, float] = {}
        self.waiting_ranks: dict[int, dict[int, int]] = {}
        self._reporting: set[int] = set()  # the replicas that report training steps or commits

    # Signs of life

    def forget(self, replica: int) -> None:
        """Forgets the replica's previous attempt."""
        self.step_times.pop(replica, None)
        self.stepped_at.pop(replica, None)
        self.voted_at.pop(replica, None)
        self.waiting_ranks.pop(replica, None)
        self._reporting.discard(replica)

    def adopt(self, replica: int, now: float) -> None:
        """Starts the timer of a replica that is known to report its progress."""
        self._reporting.add(replica)
        self.step_times[replica] = StepTimes(now)

    def reported(self, replica: int, now: float, steps: int, step_seconds: float) -> None:
        """Records a reported training step or commit."""
        if replica not in self._reporting:
            self._reporting.add(replica)
            self.step_times.pop(replica, None)  # reports may be much rarer than optimizer steps
        self.advance(replica, now, steps, step_seconds)

    def optimizer_stepped(self, replica: int, now: float, may_count_as_move: bool) -> None:
        """Records an optimizer step. It is never a move of a replica that reports its progress."""
        self.stepped_at[replica] = now
        if may_count_as_move and replica not in self._reporting:
            self.advance(replica, now)

    def vote_failed(self, replica: int, now: float) -> None:
        self.voted_at[replica] = now

    def set_waiting_ranks(self, replica: int, node: int, ranks: int) -> None:
        self.waiting_ranks.setdefault(replica, {})[node] = ranks

    def set_sharers(self, sharers: int) -> None:
        """Records how many replicas now divide a constant global batch."""
        for times in self.step_times.values():
            times.sharers = sharers

    def restore_step_time(self, replica: int, seconds: float, sharers: int) -> None:
        """Takes `seconds` as the usual time between the replica's reports, unless that has been measured."""
        if not seconds or replica not in self._reporting:
            return
        times = self.step_times[replica]
        if not times.usual:
            times.add([seconds] * 3, sharers)  # outweighs the first, partial interval

    def advance(self, replica: int, now: float, steps: int = 1, step_seconds: float = 0.0) -> None:
        """Records that the replica has moved. Its first move starts its timer."""
        if replica in self.step_times:
            self.step_times[replica].moved(now, steps, step_seconds)
        else:
            self.step_times[replica] = StepTimes(now)

    # Restarting timers. An excuse also records the wait; `restart` and `reset` do not.

    def excuse(self, replica: int, now: float) -> None:
        """Restarts the replica's timer, without counting that as a move that would be evidence against its peers."""
        self.waited_at[replica] = now
        if times := self.step_times.get(replica):
            times.moved_at = now
            times.pauses.append((now, math.inf))

    def excuse_if_stalled(self, replica: int, now: float) -> None:
        times = self.step_times.get(replica)
        if times and now - times.moved_at > self.hang_after:
            self.excuse(replica, now)

    def excuse_voters(self, now: float) -> None:
        """Excuses the replicas that have moved before, and whose votes have failed lately."""
        for replica in self.voted_at.keys() & self.step_times.keys():
            if self.is_voting(replica, now):
                self.excuse(replica, now)

    def restart(self, replicas: Iterable[int], now: float) -> None:
        """Restarts the timers of those of `replicas` that have one."""
        for replica in replicas:
            if replica in self.step_times:
                self.step_times[replica].moved_at = now

    def reset(self, now: float) -> None:
        """Restarts the timers of all replicas."""
        for times in self.step_times.values():
            times.moved_at = now

    # Queries

    def optimizer_runs(self, replica: int, now: float) -> bool:
        return now - self.stepped_at.get(replica, -math.inf) <= self.hang_after

    def is_voting(self, replica: int, now: float) -> bool:
        return now - self.voted_at.get(replica, -math.inf) <= self.hang_after

    def all_ranks_wait(self, replica: Replica) -> bool:
        """Returns whether all ranks of the replica wait for a quorum. If only some do, another rank may be hung."""
        if replica.state not in RANKS_RUN:
            return False
        return sum(self.waiting_ranks.get(replica.id, {}).values()) >= replica.ranks
