"""Models how HIP places streams on a GPU's hardware queues, each of which runs the work of all its streams in order.

The rules are those of `acquireQueue`, `getQueueFromPool` and `ReleaseActiveQueue` in HIP's
rocclr/device/rocm/rocdevice.cpp (github.com/ROCm/rocm-systems).
"""

from __future__ import annotations

import random
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass

PACKET_WEIGHT = 16
"""In a queue's load, a waiting packet counts as much as this many streams."""
SAMPLES = 12
"""There are too many orders of the streams of high priority to try them all."""


@dataclass(frozen=True)
class PoolPerPriority:
    """As up to ROCm 7.2: each priority has its own queues, which the streams get in turn as they are created.

    Attributes:
        count: GPU_MAX_HW_QUEUES, or 0 for a queue per stream.
        first: The queue of the first stream of normal priority.
        first_of_nccl: That of NCCL's first stream. CUDA gives those a third priority, which ROCm's torch lacks.
    """

    count: int = 0
    first: int = 0
    first_of_nccl: int = 0

    @staticmethod
    def assignments(count: int) -> list[Assignment]:
        firsts = range(count or 1)
        return [PoolPerPriority(count, first, first_of_nccl) for first in firsts for first_of_nccl in firsts]

    def queues(self, streams: Sequence[str]) -> Queues:
        if not self.count:
            return Queues({stream: number for number, stream in enumerate(streams)})
        return Queues({stream: self._queue_of(stream) for stream in streams})

    def _queue_of(self, stream: str) -> int:
        if stream == "default":
            return 0
        priority, number = map(int, stream.split(":"))
        first = {0: self.first, -1: 0}.get(priority, self.first_of_nccl)
        pool_start = self.count if priority else 0
        return pool_start + (number + first) % self.count


@dataclass(frozen=True)
class OnePool:
    """As in ROCm 10.2: all streams share the same queues, and none is reserved for the default stream.

    A stream of high priority keeps the queue that it got at its first use. That precedes the recording, so the model
    spreads these streams evenly, in a random order. The other streams move: see MovingQueues.

    Attributes:
        count: GPU_MAX_HW_QUEUES.
        seed: Chooses the order.
        releases_at_once: See MovingQueues.
    """

    count: int
    seed: int = 0
    releases_at_once: bool = False

    @staticmethod
    def assignments(count: int) -> list[Assignment]:
        return [OnePool(count, seed, at_once) for seed in range(SAMPLES) for at_once in (False, True)]

    def queues(self, streams: Sequence[str]) -> Queues:
        pinned = [stream for stream in streams if _has_high_priority(stream)]
        random.Random(self.seed).shuffle(pinned)
        places = {stream: number % self.count for number, stream in enumerate(pinned)}
        return MovingQueues(places, self.count, self.releases_at_once)


Assignment = PoolPerPriority | OnePool


class Queues:
    """The hardware queues during one replay. Each stream stays in its queue.

    Attributes:
        stream_ends: When each stream has done all its work so far.
    """

    def __init__(self, places: dict[str, int]) -> None:
        self._places = places
        self._packet_ends: dict[int, deque[float]] = defaultdict(deque)
        self.stream_ends: dict[str, float] = defaultdict(float)

    def add(self, stream: str, now: float, after: float, seconds: float) -> float:
        """Adds work that takes `seconds`, and cannot begin before `after`. Returns when it ends."""
        packet_ends = self._packet_ends[self._queue_of(stream, now)]
        free_at = packet_ends[-1] if packet_ends else 0.0
        end = max(now, after, free_at) + seconds
        packet_ends.append(end)
        self.stream_ends[stream] = end
        return end

    def on_synchronize(self, now: float) -> None:
        """Notes that the host has waited for a stream or the device."""

    def _queue_of(self, stream: str, now: float) -> int:
        return self._places[stream]


class MovingQueues(Queues):
    """An idle stream of normal priority releases its queue, and takes an unused or else the least loaded one later.

    HIP looks for idle streams whenever the host has waited for a stream, and also in some completion callbacks.
    `releases_at_once` assumes that those callbacks find every idle stream, and otherwise they find none.
    """

    def __init__(self, places: dict[str, int], count: int, releases_at_once: bool) -> None:
        super().__init__(places)
        self._count = count
        self._releases_at_once = releases_at_once
        self._moving: set[str] = set()  # the streams of normal priority that hold a queue

    def on_synchronize(self, now: float) -> None:
        self._release_idle(now)

    def _queue_of(self, stream: str, now: float) -> int:
        if self._releases_at_once:
            self._release_idle(now)
        if stream not in self._places:
            self._places[stream] = self._least_loaded(now)
            self._moving.add(stream)
        return self._places[stream]

    def _release_idle(self, now: float) -> None:
        for stream in [stream for stream in self._moving if self.stream_ends[stream] <= now]:
            self._moving.remove(stream)
            del self._places[stream]

    def _least_loaded(self, now: float) -> int:
        users = Counter(self._places.values())
        return min(range(self._count), key=lambda queue: PACKET_WEIGHT * self._depth(queue, now) + users[queue])

    def _depth(self, queue: int, now: float) -> int:
        """Returns how many packets of a queue have not ended. An unused queue has none."""
        packet_ends = self._packet_ends[queue]
        while packet_ends and packet_ends[0] <= now:
            packet_ends.popleft()
        return len(packet_ends)


def _has_high_priority(stream: str) -> bool:
    return stream.startswith("-")
