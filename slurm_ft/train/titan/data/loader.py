"""The loader that torchtitan's trainer gets. It reads from the committed position, and can return to it."""

from __future__ import annotations

import logging
import pickle
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from slurm_ft.train.titan.backlog import MAX_TAKEOVER, Backlog, Bookmark, Outlook, Place
from slurm_ft.train.titan.data.positions import BatchTotals, Layout, Positions
from slurm_ft.train.titan.data.readers import REPLAY_BATCHES, START, Batch, ShardReader

logger = logging.getLogger(__package__)

Source = tuple[Callable[[int, int], Any], str]
"""The `build` and `name` of a ReplicaLoader."""


class ReplicaLoader:
    """The batches of one rank. `build(shard, shards)` returns the config's loader for a shard of the dataset `name`."""

    count: int
    """This replica's committed position in the current layout, plus the batches that it has trained since."""
    sample: Batch = None
    """The batch that was read last."""
    batch_tokens = 0
    """The tokens of one batch in all data-parallel ranks of a replica."""
    _max_skip = MAX_TAKEOVER
    """A shard is reopened if peers have read further ahead than this."""

    def __init__(self, build: Callable[[int, int], Any], name: str, replica: int, replicas: int) -> None:
        self._build = build
        self._name = name
        self.sources: list[Source] = [(build, name)]
        """The loaders whose positions this one can continue. The last is the config's own."""
        self._replica = replica
        self._replicas = replicas
        self._readers: dict[int, ShardReader] = {}
        self.tokens = Counter[int]()
        """What each replica has contributed to the model, in all jobs and from all datasets."""
        self.plan_start = (0, 0, 0)
        """The training step from which steps have their current size, the tokens planned until then, and that size."""
        self.start_at([0] * replicas)

    def start_at(self, offsets: Sequence[int], bookmarks: Mapping[int, Bookmark] | None = None) -> None:
        """Starts all replicas after `offsets` batches of each shard.

        A shard without a bookmark skips them by reading.
        """
        layout = Layout(self._replicas_for(len(offsets)), tuple(offsets))
        self._positions = Positions.at_start(layout, bookmarks)
        self._readers.clear()
        self.rewind()

    def _replicas_for(self, shards: int) -> int:
        """Returns how many replicas have a position in data with that many shards."""
        return self._replicas

    @property
    def backlog(self) -> Backlog:
        return self._positions.backlog

    @property
    def _layout(self) -> Layout:
        return self._positions.layout

    def use_config_loader(self) -> None:
        """Switches to the config's own loader.

        Call it before `start_at` for a checkpoint that does not name its loader, such as one of plain torchtitan.
        """
        self._build, self._name = self.sources[-1]

    def _place(self, count: int) -> Place:
        return self._positions.locate(self._replica, count)

    def _batch(self, count: int) -> Batch | None:
        return self._read(*self._place(count))

    def _bookmark(self, shard: int) -> Bookmark:
        return self._positions.of(self._replica).bookmarks.get(shard, START)

    def _read(self, shard: int, index: int) -> Batch | None:
        known = (START, self._bookmark(shard), self.backlog.bookmarks.get(shard, START))
        start = max(bookmark for bookmark in known if bookmark[0] <= index)
        reader = self._readers.get(shard)
        if reader is None or not self._is_worth_keeping(reader, index, start):
            # A new loader, because loading a state does not take torchtitan's datasets back to an earlier epoch.
            self._readers[shard] = ShardReader(self._build(shard, len(self._layout.offsets)), start)
        batch = self._readers[shard].get(index)
        if batch is not None:
            self.sample = batch
        return batch

    def _is_worth_keeping(self, reader: ShardReader, index: int, start: Bookmark) -> bool:
        """Returns whether a reader gets to `index`, and is not far behind a new one that begins at `start`."""
        return reader.reaches(index) and start[0] <= reader.read + self._max_skip

    def __iter__(self) -> Iterator[Batch]:
        while (batch := self._batch(self.count)) is not None:
            self.count += 1
            yield batch

    def open(self) -> None:
        """Reads ahead, so that the next step does not wait for a shard to open. It also provides a `sample`."""
        if self.find_end(1) and self.sample is None:
            self._read(0, 0)
            self.close()

    def read_ahead(self, batches: int) -> None:
        """Reads the batches of the next step, unless they would displace those of this one, which may be repeated."""
        if 2 * batches <= REPLAY_BATCHES:
            self.find_end(batches)

    def find_end(self, batches: int) -> Place | None:
        """Reads that many batches ahead. Returns the first one that does not exist, if any."""
        for ahead in range(batches):
            place = self._place(self.count + ahead)
            if self._read(*place) is None:
                return place
        return None

    @property
    def may_run_dry(self) -> bool:
        """Whether a takeover may have left a replica without a batch, although the pass is not complete."""
        backlog = self.backlog
        had_takeover = bool(backlog or backlog.trained or backlog.missing)
        return had_takeover and not backlog.data_ended

    def position(self) -> bytes:
        """Returns this replica's current position, for `commit`."""
        committed = self._positions.of(self._replica).batches
        shards = {self._place(count)[0] for count in range(committed, self.count)}
        bookmarks = {shard: reader.bookmark() for shard, reader in self._readers.items() if shard in shards}
        return pickle.dumps((self.count, bookmarks))

    def commit(self, positions: Mapping[int, bytes]) -> None:
        """Records that the model contains the data of these replicas up to these positions."""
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
        self._readers = {shard: reader for shard, reader in self._readers.items() if shard in needed}

    def totals(self) -> BatchTotals:
        return self._positions.totals()

    def planned_tokens(self, step: int) -> int:
        """Returns the tokens that a run without failures has after this training step."""
        since, before, step_tokens = self.plan_start
        return before + (step - since) * step_tokens

    def close(self) -> None:
        self._readers.clear()

    def rewind(self) -> None:
        """Returns to the committed position, after the work since then was discarded."""
        self.count = self._positions.of(self._replica).batches

    def state_dict(self) -> dict[str, Any]:
        """Returns the committed positions. They are the same on all replicas."""
        return {
            "name": self._name,
            "offsets": list(self._layout.offsets),
            "positions": list(self._positions.pickles),
            "backlog": pickle.dumps(vars(self.backlog)),
            "tokens": pickle.dumps((self.tokens, self.plan_start)),
        }

    def load_token_count(self, state: Mapping[str, Any]) -> None:
        """Loads the part of a state that describes the model, and so still holds if the data starts anew."""
        if "tokens" in state:
            self.tokens, self.plan_start = pickle.loads(state["tokens"])

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continues from committed positions, which may be those of another replica count."""
        replicas = self._replicas_for(len(state["offsets"]))
        self.load_token_count(state)
        build, name = self._source_for(state["name"])
        if name != self._name:
            logger.info("the data continues with %s, which the checkpoint was trained with", name)
            self._build, self._name = build, name
            self._readers.clear()
        if state["name"] != self._name:
            logger.warning("the dataset changed from %s to %s; reading it from the start", state["name"], self._name)
            self.start_at([0] * replicas)
            return
        layout = Layout(len(state["positions"]), tuple(state["offsets"]))
        pickles = list(state["positions"])
        if layout != self._layout or pickles[self._replica] != self._positions.pickles[self._replica]:
            self._readers.clear()
        backlog = Backlog(**pickle.loads(state["backlog"])) if "backlog" in state else Backlog()
        self._positions = Positions(layout, pickles, backlog)
        if layout.replicas != replicas:
            self._redistribute(replicas)
        self.rewind()

    def _source_for(self, stored_name: str) -> Source:
        """Returns the loader that a checkpoint names, or else that of a new run."""
        for build, name in self.sources:
            if name == stored_name:
                return build, name
        return self.sources[0]

    def _redistribute(self, replicas: int) -> None:
        """Converts the positions of another replica count to this job's.

        Each shard continues after the last batch that any replica has taken from it, or level with the other shards.
        The batches that this passes over go to the backlog.
        """
        old = self._layout
        offsets, newest = self._positions.frontier()
        offsets = self._level(offsets)
        self._positions.add_untrained_to_backlog(offsets)
        backlog = self.backlog
        backlog.divide(range(replicas), 1)
        logger.warning(
            "the replica count changed from %d to %d: continuing %d data shards, with %d batches left to catch up on",
            old.replicas, replicas, len(offsets), len(backlog),
        )  # fmt: skip
        self.start_at(offsets, newest)
        self._positions.backlog = backlog

    def _level(self, offsets: list[int]) -> list[int]:
        """Moves the offsets up toward the highest one.

        A layout advances all shards at the same rate, so one that starts behind would stay behind.
        """
        return [min(max(offsets), offset + MAX_TAKEOVER) for offset in offsets]
