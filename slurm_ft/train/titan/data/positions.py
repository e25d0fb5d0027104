"""Which batches belong to each replica, and how many of them the model contains. It reads no data."""

from __future__ import annotations

import logging
import pickle
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from slurm_ft.train.titan.backlog import MAX_TAKEOVER, Backlog, Bookmark, Outlook, Place, overdue
from slurm_ft.train.titan.data.readers import START

logger = logging.getLogger(__package__)


class BatchTotals(NamedTuple):
    """How many batches all jobs have trained, have left behind, and have trained from the backlog."""

    trained: int
    skipped: int
    taken_over: int


@dataclass(frozen=True)
class Layout:
    """Assigns the batches of all shards to replicas, starting at each shard's offset.

    One round takes `replicas` batches from each shard, lines them up shard by shard, and cuts the line into equal
    parts. All shards advance at the same rate, and a replica opens only adjacent shards. With as many replicas as
    shards, each replica reads its own shard.
    """

    replicas: int
    offsets: tuple[int, ...]

    def locate(self, replica: int, count: int) -> Place:
        """Returns the shard, and the index in it, of the batch that `replica` trains after `count` others."""
        shards = len(self.offsets)
        rounds, within = divmod(count, shards)
        shard, index = divmod(replica * shards + within, self.replicas)
        return shard, self.offsets[shard] + rounds * self.replicas + index

    def ends(self, replica: int, count: int) -> dict[int, int]:
        """Returns, by shard, the index after the last batch that `replica` has taken within its first `count`."""
        last_round = (self.locate(replica, n) for n in range(max(count - len(self.offsets), 0), count))
        return {shard: index + 1 for shard, index in last_round}

    def untrained(self, replica: int, count: int, ends: Sequence[int]) -> list[Place]:
        """Returns the batches of `replica` after its first `count` that precede the `ends` of their shards."""
        rounds = max(end - offset for end, offset in zip(ends, self.offsets, strict=True)) // self.replicas + 1
        places = (self.locate(replica, n) for n in range(count, rounds * len(ends)))
        return [(shard, index) for shard, index in places if index < ends[shard]]


class Position(NamedTuple):
    """How many batches of its `Layout` a replica has passed, and its bookmarks by shard."""

    batches: int
    bookmarks: dict[int, Bookmark]


@dataclass
class Positions:
    """The committed positions of all replicas. They are the same on all replicas.

    Attributes:
        layout: The batches of each replica.
        pickles: Each replica's `Position`, as a pickle of a plain tuple. That is a stored format.
        backlog: The batches that a position has passed over, and that are not trained yet.
    """

    layout: Layout
    pickles: list[bytes]
    backlog: Backlog

    @staticmethod
    def at_start(layout: Layout, bookmarks: Mapping[int, Bookmark] | None) -> Positions:
        """Returns the positions of replicas that have trained nothing in this layout."""
        pickles = []
        for replica in range(layout.replicas):
            own: dict[int, Bookmark] = {}
            if bookmarks:
                own = {shard: bookmarks.get(shard, START) for shard in layout.ends(replica, len(layout.offsets))}
            pickles.append(pickle.dumps((0, own)))
        return Positions(layout, pickles, Backlog())

    def of(self, replica: int) -> Position:
        return Position(*pickle.loads(self.pickles[replica]))

    def store(self, replica: int, count: int, bookmarks: dict[int, Bookmark]) -> None:
        self.pickles[replica] = pickle.dumps((count, bookmarks))

    def counts(self) -> list[int]:
        return [self.of(replica).batches for replica in range(self.layout.replicas)]

    def locate(self, replica: int, count: int) -> Place:
        """Locates the batch that a replica trains after `count` others. Its part of the backlog comes first."""
        queue = self.backlog.queues.get(replica, [])
        uncommitted = count - self.of(replica).batches
        if uncommitted < len(queue):
            return queue[uncommitted]
        return self.layout.locate(replica, count - len(queue))

    def advance(self, replica: int, count: int, offered: Mapping[int, Sequence[Bookmark]]) -> None:
        """Moves a replica to `count`, with the newest of the `offered` bookmarks of each shard that it can use."""
        bookmarks = self.of(replica).bookmarks
        for shard, end in self.layout.ends(replica, count).items():
            # A loader that has read ahead is beyond this position. The older bookmark then stays.
            usable = [bookmark for bookmark in offered.get(shard, ()) if bookmark[0] <= end]
            bookmarks[shard] = max([bookmarks.get(shard, START), *usable])
        self.store(replica, count, bookmarks)

    def frontier(self) -> tuple[list[int], dict[int, Bookmark]]:
        """Returns for each shard the index after the last batch that any replica has taken, and its newest bookmark."""
        offsets = list(self.layout.offsets)
        newest: dict[int, Bookmark] = {}
        for replica in range(self.layout.replicas):
            count, bookmarks = self.of(replica)
            for shard, end in self.layout.ends(replica, count).items():
                offsets[shard] = max(offsets[shard], end)
            for shard, bookmark in bookmarks.items():
                newest[shard] = max(newest.get(shard, START), bookmark)
        return offsets, newest

    def add_untrained_to_backlog(self, offsets: Sequence[int]) -> None:
        """Adds the untrained batches before `offsets` to the backlog, for a new layout that begins there."""
        for replica in range(self.layout.replicas):
            count, bookmarks = self.of(replica)
            for shard, index in self.layout.untrained(replica, count, offsets):
                self.backlog.add(replica, (shard, index), bookmarks.get(shard, START))

    def take_over_overdue(self, members: Mapping[int, Outlook], per_step: int) -> None:
        """Takes over the training steps that the replicas which are too far behind have missed."""
        counts = self.counts()
        lags = [(max(counts) - count) // per_step for count in counts]
        steps_left = min(outlook.steps_left for outlook in members.values())
        for replica in overdue(lags, members, steps_left):
            max_steps = max(MAX_TAKEOVER // per_step, 1)
            self._take_over(replica, min(lags[replica], max_steps) * per_step)

    def take_over_rest(self, ends: Sequence[Place], per_step: int) -> None:
        """Takes over the training steps that precede the end of the shortest shard, where a healthy run ends."""
        limits = [min(index for _, index in ends)] * len(self.layout.offsets)
        for replica, count in enumerate(self.counts()):
            rest = len(self.layout.untrained(replica, count, limits))
            self._take_over(replica, rest - rest % per_step)
        for end in ends:
            self.backlog.drop_from(end)

    def _take_over(self, replica: int, batches: int) -> None:
        """Moves the next batches of a replica to the backlog."""
        if not batches:
            return
        logger.info("replica %d is behind in the data; the replicas share its next %d batches", replica, batches)
        count, bookmarks = self.of(replica)
        for number in range(count, count + batches):
            shard, index = self.layout.locate(replica, number)
            self.backlog.add(replica, (shard, index), bookmarks.get(shard, START))
        self.store(replica, count + batches, bookmarks)

    def totals(self) -> BatchTotals:
        backlog = self.backlog
        counts = self.counts()
        trained = sum(self.layout.offsets) + sum(counts) - len(backlog) - backlog.missing
        behind = 0 if backlog.data_ended else sum(max(counts) - count for count in counts)
        return BatchTotals(trained, skipped=len(backlog) + behind, taken_over=backlog.trained)
