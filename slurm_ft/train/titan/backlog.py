"""The batches that absent `titan` replicas have left behind, and when the others take them over.

All members of a commit derive the same backlog from the same contributions. It is part of the committed data position
(data/), so a batch has one owner whichever replica dies, returns or resumes.

A takeover begins when a replica is MAX_LAG_STEPS behind, for whatever reason, and sooner toward the last step. The
other replicas train its batches before their own, so all shards advance together.

A finite dataset ends with its shortest shard, and failures leave less than one step of one replica untrained. A run
that ends at `--steps` has trained fewer batches, evenly from all shards, and leaves what absent replicas have missed in
about the last two sync intervals. Further epochs and batches with a non-finite gradient count as trained.

A run that switches to `--constant-batch` during a takeover skips the rest of the backlog, and logs how much.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

Place = tuple[int, int]
"""A shard, and the index of a batch in it."""
Bookmark = tuple[int, bytes]
"""The number of batches that a shard's loader has returned, and its pickled state at that point."""

MAX_LAG_STEPS = 100
"""Opening another shard of a stream can stall a step, so an ordinary restart should not cause a takeover."""
END_MARGIN = 4
"""A takeover begins while this many times the training steps that it may need are left."""
MAX_TAKEOVER = 4096
"""Batches taken from a replica at once. Each taker reads past the parts of the takers before it."""


class Outlook(NamedTuple):
    """What lies ahead of a replica after a commit. It is equal in all ranks of that replica.

    Attributes:
        steps_left: Training steps after the next sync step.
        batches_per_step: The loader's batches in a training step.
        end: The first batch of its next training step that does not exist, if any.
    """

    steps_left: int
    batches_per_step: int
    end: Place | None


@dataclass
class Backlog:
    """Its fields are a stored format.

    Attributes:
        queues: By replica, the batches that it trains before it continues with its own.
        bookmarks: For each shard in the queues, a bookmark that precedes all of its batches.
        trained: How many batches have been trained from the queues.
        missing: How many turned out to lie beyond the end of their shard.
        data_ended: Whether the pass over a finite dataset is complete.
    """

    queues: dict[int, list[Place]] = field(default_factory=dict)
    bookmarks: dict[int, Bookmark] = field(default_factory=dict)
    trained: int = 0
    missing: int = 0
    data_ended: bool = False

    def __len__(self) -> int:
        return sum(map(len, self.queues.values()))

    def add(self, replica: int, place: Place, bookmark: Bookmark) -> None:
        shard = place[0]
        self.queues.setdefault(replica, []).append(place)
        self.bookmarks[shard] = min(self.bookmarks.get(shard, bookmark), bookmark)

    def consume(self, replica: int, batches: int) -> int:
        """Records that a replica has trained that many batches. Returns how many of them were from its queue."""
        queue = self.queues.get(replica, [])
        queued = min(batches, len(queue))
        del queue[:queued]
        self.trained += queued
        return queued

    def drop_from(self, end: Place) -> None:
        """Removes the batches beyond the end of a shard."""
        before = len(self)
        for queue in self.queues.values():
            queue[:] = [(shard, index) for shard, index in queue if shard != end[0] or index < end[1]]
        self.missing += before - len(self)

    def divide(self, members: Iterable[int], batches_per_step: int) -> None:
        """Cuts the batches into consecutive parts of whole training steps, so that each member opens few shards.

        The parts stay the same while the members do, and train at the same rate.
        """
        line = sorted(itertools.chain(*self.queues.values()))
        takers = sorted(members)
        steps = math.ceil(len(line) / batches_per_step)
        cuts = [part * steps // len(takers) * batches_per_step for part in range(len(takers) + 1)]
        self.queues = {taker: line[cuts[part] : cuts[part + 1]] for part, taker in enumerate(takers)}
        self.bookmarks = {shard: self.bookmarks[shard] for shard, _ in line}


def overdue(lags: Sequence[int], members: Collection[int], steps_left: int) -> list[int]:
    """Returns the replicas whose batches are taken over now. `lags` has the training steps that each is behind."""
    steps_for_each = steps_left * len(members) // (END_MARGIN * len(lags))
    tolerated = max(min(steps_for_each, MAX_LAG_STEPS), 1)  # an uneven division leaves a lag of one step
    if max(lags) <= tolerated:
        return []
    return [replica for replica, lag in enumerate(lags) if lag > tolerated or replica not in members]
