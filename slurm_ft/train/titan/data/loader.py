"""The loader that torchtitan's trainer gets. It reads from the committed position, and can return to it."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from slurm_ft.train.titan.backlog import MAX_TAKEOVER, Bookmark, Outlook, Place
from slurm_ft.train.titan.data.committed import CommittedLoader
from slurm_ft.train.titan.data.readers import START, Batch


class ReplicaLoader(CommittedLoader):
    """Gives each replica its own sequence of batches, and a part of the backlog that absent replicas have left."""

    count: int
    """This replica's committed position in the current layout, plus the batches that it has trained since."""

    def __init__(self, build: Callable[[int, int], Any], name: str, replica: int, replicas: int) -> None:
        super().__init__(build, name, max_skip=MAX_TAKEOVER)
        self._replica = replica
        self._replicas = replicas
        self.start_at([0] * replicas)

    def _place(self, count: int) -> Place:
        return self._positions.locate(self._replica, count)

    def _batch(self, count: int) -> Batch | None:
        return self._read(*self._place(count))

    def _bookmark(self, shard: int) -> Bookmark:
        return self._positions.of(self._replica).bookmarks.get(shard, START)

    def __iter__(self) -> Iterator[Batch]:
        while (batch := self._batch(self.count)) is not None:
            self.count += 1
            yield batch

    def find_end(self, batches: int) -> Place | None:
        """Reads that many batches ahead. Returns the first one that does not exist, if any."""
        for ahead in range(batches):
            place = self._place(self.count + ahead)
            if self._read(*place) is None:
                return place
        return None

    def end_step(self) -> bytes:
        committed = self._positions.of(self._replica).batches
        shards = {self._place(count)[0] for count in range(committed, self.count)}
        bookmarks = self._readers.bookmarks(shards)
        return pickle.dumps((self.count, bookmarks))

    def commit(self, positions: Mapping[int, bytes]) -> None:
        counts = self._positions.counts()
        offered: dict[int, list[Bookmark]] = {}
        for replica, position in positions.items():
            count, bookmarks = pickle.loads(position)
            self.tokens[replica] += (count - counts[replica]) * self.batch_tokens
            counts[replica] = count - self.backlog.consume(replica, count - counts[replica])
            for shard, bookmark in bookmarks.items():
                offered.setdefault(shard, []).append(bookmark)
        for replica, count in enumerate(counts):  # an absent replica gets the bookmarks of those that read its shard
            self._positions.advance(replica, count, offered)
        self.rewind()

    def plan(self, members: Mapping[int, Outlook]) -> bool:
        """Divides the backlog among the members of the last commit. Returns whether the data has ended."""
        backlog = self.backlog
        per_step = members[self._replica].batches_per_step
        ends = [outlook.end for outlook in members.values() if outlook.end]
        if ends:
            self._positions.take_over_rest(ends, per_step)
        elif not backlog:
            self._positions.take_over_overdue(members, per_step)
        backlog.divide(members, per_step)
        backlog.data_ended = bool(ends) and len(backlog) < per_step
        expects_takeover = len(members) < self._replicas and not backlog  # which will need the same shards again
        if not expects_takeover:
            self._close_unneeded_readers()
        self.rewind()
        return backlog.data_ended

    def _close_unneeded_readers(self) -> None:
        own = self._layout.ends(self._replica, len(self._layout.offsets))
        needed = {*own, *self.backlog.bookmarks}
        self._readers.keep_only(needed)

    def rewind(self) -> None:
        self.count = self._positions.of(self._replica).batches

    def _replicas_for(self, shards: int) -> int:
        return self._replicas

    def _moves_readers(self, pickles: list[bytes]) -> bool:
        return pickles[self._replica] != self._positions.pickles[self._replica]

    def _level(self, offsets: list[int]) -> list[int]:
        """Moves the offsets up toward the highest one.

        A layout advances all shards at the same rate, so one that starts behind would stay behind.
        """
        return [min(max(offsets), offset + MAX_TAKEOVER) for offset in offsets]
