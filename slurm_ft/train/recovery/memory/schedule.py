"""Decides at which training steps a snapshot is taken."""

from __future__ import annotations

import statistics
from collections import deque
from typing import NamedTuple

import torch
import torch.distributed as dist

from slurm_ft.train.runtime import collectives

MAX_OVERHEAD = 0.02
MULTI_RANK_INTERVAL = 32
"""Training steps between snapshots in a torchft replica with several ranks, which must all use the same interval."""
MAX_INTERVAL = 4096
MAX_BLOCKED = 0.03
"""The share of the training time for which the snapshots of an `AgreedSchedule` may block it."""
HYSTERESIS = 2 / 3
"""The interval is shortened only if the snapshots would then use at most this much of what they may."""
FREE_SECONDS = 1.0
"""Snapshots may block training for this long in all before they count as too costly."""
MIN_SAMPLES = 3
MAX_SAMPLES = 9


class SnapshotSchedule:
    """The schedule of ranks that cannot agree. Unless the interval is fixed, it is a power of two that adapts to the
    cost."""

    def __init__(self, every: int | None, ranks: int = 1) -> None:
        self._fixed = every if every is not None else (MULTI_RANK_INTERVAL if ranks > 1 else None)
        self.single_rank = ranks == 1
        self._step_seconds = 0.0
        self._last: float | None = None
        self.interval = self._fixed or 1

    @property
    def longest(self) -> int:
        """The most training steps between two snapshots, or 0 if the interval only follows their cost."""
        return self._fixed or 0

    def record_step(self, now: float) -> None:
        """Records the end of a training step. The step time is smoothed, so that one long wait for a peer has little
        effect."""
        if self._last is not None:
            elapsed = now - self._last
            self._step_seconds = elapsed if not self._step_seconds else 0.9 * self._step_seconds + 0.1 * elapsed
        self._last = now

    def record_cost(self, seconds: float, replication_seconds: float = 0.0) -> None:
        """Adapts the interval to a snapshot that took `seconds`, counting its background time in full.

        The interval also covers `replication_seconds`, the time that copying a snapshot to a neighbor node takes.
        """
        if self._fixed or not self._step_seconds:
            return
        self.interval = 1
        while (
            self.interval < MAX_INTERVAL
            and max(seconds / MAX_OVERHEAD, replication_seconds) > self._step_seconds * self.interval
        ):
            self.interval *= 2

    def due(self, step: int) -> bool:
        return step % self.interval == 0


class Cost(NamedTuple):
    """The seconds that one snapshot has taken.

    Attributes:
        unavoidable: How long it blocked the step that followed it, whatever the interval.
        overdue: How long training waited for it before the next one.
        duration: How long it took, until it was on the neighbor node.
    """

    unavoidable: float
    overdue: float
    duration: float


class AgreedSchedule:
    """The schedule of ranks that can use collectives: every step, unless that blocks training for too long.

    Before the update of which the next snapshot is taken, the ranks wait until the last one is safe in all of them.
    The next one then overwrites only the one before. So there is always a step that all ranks have, also on a second
    node, and with an interval of 1 it is at most one update old.
    """

    def __init__(self, device: torch.device, every: int | None = None) -> None:
        self._device = collectives.device_for(device)
        self._ranks = collectives.replica().size
        self.single_rank = self._ranks == 1
        self._fixed = every
        self.interval = every or 1
        self._since_snapshot = 0  # commits
        self._costs: deque[Cost] = deque(maxlen=MAX_SAMPLES)
        self._step_seconds: deque[float] = deque(maxlen=MAX_SAMPLES)
        self._last: float | None = None
        self._blocked = 0.0
        self.has_agreed = False
        """Whether `agree` has been called since the last snapshot."""

    @property
    def longest(self) -> int:
        return self.interval

    @property
    def is_slowed(self) -> bool:
        return self.interval > 1 and not self._fixed

    def due(self, step: int) -> bool:
        """Returns whether the commit of `step`, which is the next one, takes a snapshot. Equal in all ranks."""
        is_next = step % self._fixed == 0 if self._fixed else self._since_snapshot + 1 >= self.interval
        return is_next or self.has_agreed or self._last is None

    def record_commit(self, now: float, has_snapshot: bool) -> None:
        if self._last is not None:
            self._step_seconds.append(now - self._last)
        self._last = now
        self._since_snapshot = 0 if has_snapshot else self._since_snapshot + 1
        self.has_agreed = False

    def agree(self, cost: Cost | None) -> None:
        """Follows this rank's wait for its last snapshot, which has had `cost`. A collective of constant size."""
        if cost is not None:
            self._costs.append(cost)
            self._blocked += cost.unavoidable + cost.overdue
        present, too_costly, affordable = self._sum([1, self._is_too_costly(), self._can_afford_more()])
        if present != self._ranks:  # an aborted NCCL collective returns no error, and the gradients may be garbage too
            raise RuntimeError("a collective was aborted, or the ranks are not at the same training step")
        self.has_agreed = True
        if too_costly:
            self._set_interval(2 * self.interval)
        elif affordable == self._ranks:
            self._set_interval(self.interval // 2)

    def _sum(self, values: list[int]) -> list[int]:
        if self.single_rank:
            return values
        sums = torch.tensor(values, dtype=torch.int32).to(self._device, non_blocking=True)
        dist.all_reduce(sums)
        return list(sums.tolist())

    def _set_interval(self, interval: int) -> None:
        self.interval = interval
        self._costs.clear()

    @property
    def _can_adapt(self) -> bool:
        return not self._fixed and len(self._costs) >= MIN_SAMPLES and bool(self._step_seconds)

    def _is_too_costly(self) -> bool:
        """Medians keep one slow copy, or a long evaluation, from changing the interval."""
        if not self._can_adapt or self._blocked < FREE_SECONDS or self.interval >= MAX_INTERVAL:
            return False
        blocked = statistics.median(cost.unavoidable + cost.overdue for cost in self._costs)
        return blocked > MAX_BLOCKED * self.interval * statistics.median(self._step_seconds)

    def _can_afford_more(self) -> bool:
        if not self._can_adapt or self.interval == 1:
            return False
        period = self.interval // 2 * statistics.median(self._step_seconds)
        blocked = statistics.median(c.unavoidable + max(0.0, c.duration - HYSTERESIS * period) for c in self._costs)
        return blocked < HYSTERESIS * MAX_BLOCKED * period
