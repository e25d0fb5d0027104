"""The data position of a `titan` training, for any torchtitan loader.

Each rank holds the committed position of every replica. The positions are exchanged with each commit, and travel with
the weights to a healing peer and into checkpoints. A replica therefore continues with the first batch that the model
has not seen, wherever its weights come from.

torchtitan's loaders cannot be resharded. So the data keeps the shards of the first job, one per replica of that job,
and a job with another replica count divides the batches of those shards evenly among its replicas (`Layout`).
A replica that has fallen behind is moved up to the others, and the batches in between go to the backlog (backlog.py).

With several DiLoCo fragments, the data of a failed sync step is not repeated, because the other fragments keep what
they have learned from it.
"""

from __future__ import annotations

import logging
import pickle
import weakref
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from slurm_ft.train.titan.backlog import MAX_TAKEOVER, Backlog, Bookmark, Outlook, Place, overdue

logger = logging.getLogger(__name__)

Batch = Any
"""A pair of inputs and labels, or a microbatch object since torchtitan 0.4."""
START: Bookmark = (0, b"")
REPLAY_BATCHES = 64
"""Batches kept per shard, so that a repeated step does not have to reopen and seek a streaming dataset."""
Source = tuple[Callable[[int, int], Any], str]
"""The `build` and `name` of a ReplicaLoader."""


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


class _ShardReader:
    """Reads the batches of one shard by index."""

    def __init__(self, loader: Any, start: Bookmark) -> None:
        self.loader = loader
        if hasattr(loader, "close"):
            weakref.finalize(self, loader.close)  # stops its prefetching threads
        self.read, state = start
        if state:
            loader.load_state_dict(pickle.loads(state))
        self._batches: Iterator[Batch] = iter(loader)
        self._recent: deque[Batch] = deque(maxlen=REPLAY_BATCHES)
        self._exhausted = False

    def bookmark(self) -> Bookmark:
        """Returns the place from which a new reader can continue after the batches that this one has read."""
        if self._exhausted:  # from its state, a StatefulDataLoader would begin another epoch
            return START
        return self.read, pickle.dumps(self.loader.state_dict())

    def reaches(self, index: int) -> bool:
        """Returns whether this batch is still kept, or lies ahead."""
        return index >= self.read - len(self._recent)

    def get(self, index: int) -> Batch | None:
        """Returns a batch that this reader `reaches`, or None after the end of the data."""
        while self.read <= index:
            batch = next(self._batches, None)
            if batch is None:
                self._exhausted = True
                return None
            self._recent.append(batch)
            self.read += 1
        batch = self._recent[index - self.read]
        # The trainer replaces the inputs of a pair with copies on the GPU.
        return (dict(batch[0]), batch[1]) if isinstance(batch, tuple | list) else batch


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
        self._readers: dict[int, _ShardReader] = {}
        self.tokens = Counter[int]()
        """What each replica has contributed to the model, in all jobs and from all datasets."""
        self.plan_start = (0, 0, 0)
        """The training step from which steps have their current size, the tokens planned until then, and that size."""
        self.start_at([0] * replicas)

    def start_at(self, offsets: Sequence[int], bookmarks: Mapping[int, Bookmark] | None = None) -> None:
        """Starts all replicas after `offsets` batches of each shard.

        A shard without a bookmark skips them by reading.
        """
        self._layout = Layout(self._replicas, tuple(offsets))
        self.backlog = Backlog()
        # A position is opaque outside this class, and a stored format: a pickle of the count and the bookmarks.
        self._committed: list[bytes] = []
        for replica in range(self._replicas):
            own: dict[int, Bookmark] = {}
            if bookmarks:
                own = {shard: bookmarks.get(shard, START) for shard in self._layout.ends(replica, len(offsets))}
            self._committed.append(pickle.dumps((0, own)))
        self._readers.clear()
        self.rewind()

    def use_config_loader(self) -> None:
        """Switches to the config's own loader.

        Call it before `start_at` for a checkpoint that does not name its loader, such as one of plain torchtitan.
        """
        self._build, self._name = self.sources[-1]

    def _position_of(self, replica: int) -> tuple[int, dict[int, Bookmark]]:
        """Returns a replica's committed count of batches, and its bookmarks by shard."""
        count, bookmarks = pickle.loads(self._committed[replica])
        return count, bookmarks

    def _place(self, count: int) -> Place:
        """Locates the batch that this replica trains after `count` others. Its part of the backlog comes first."""
        queue = self.backlog.queues.get(self._replica, [])
        uncommitted = count - self._position_of(self._replica)[0]
        if uncommitted < len(queue):
            return queue[uncommitted]
        return self._layout.locate(self._replica, count - len(queue))

    def _batch(self, count: int) -> Batch | None:
        return self._read(*self._place(count))

    def _bookmark(self, shard: int) -> Bookmark:
        return self._position_of(self._replica)[1].get(shard, START)

    def _read(self, shard: int, index: int) -> Batch | None:
        known = (START, self._bookmark(shard), self.backlog.bookmarks.get(shard, START))
        start = max(bookmark for bookmark in known if bookmark[0] <= index)
        reader = self._readers.get(shard)
        if reader is None or not self._is_worth_keeping(reader, index, start):
            # A new loader, because loading a state does not take torchtitan's datasets back to an earlier epoch.
            self._readers[shard] = _ShardReader(self._build(shard, len(self._layout.offsets)), start)
        batch = self._readers[shard].get(index)
        if batch is not None:
            self.sample = batch
        return batch

    def _is_worth_keeping(self, reader: _ShardReader, index: int, start: Bookmark) -> bool:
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
        committed = self._position_of(self._replica)[0]
        shards = {self._place(count)[0] for count in range(committed, self.count)}
        bookmarks = {shard: reader.bookmark() for shard, reader in self._readers.items() if shard in shards}
        return pickle.dumps((self.count, bookmarks))

    def commit(self, positions: Mapping[int, bytes]) -> None:
        """Records that the model contains the data of these replicas up to these positions."""
        counts = self._counts()
        offered: dict[int, list[Bookmark]] = {}
        for replica, position in positions.items():
            count, bookmarks = pickle.loads(position)
            self.tokens[replica] += (count - counts[replica]) * self.batch_tokens
            counts[replica] = count - self.backlog.consume(replica, count - counts[replica])
            for shard, bookmark in bookmarks.items():
                offered.setdefault(shard, []).append(bookmark)
        for replica, count in enumerate(counts):  # an absent replica gets the bookmarks of those that read its shard
            bookmarks = self._position_of(replica)[1]
            for shard, end in self._layout.ends(replica, count).items():
                # A loader that has read ahead is beyond this position. The older bookmark then stays.
                usable = [bookmark for bookmark in offered.get(shard, ()) if bookmark[0] <= end]
                bookmarks[shard] = max([bookmarks.get(shard, START), *usable])
            self._committed[replica] = pickle.dumps((count, bookmarks))
        self.rewind()

    def _counts(self) -> list[int]:
        return [self._position_of(replica)[0] for replica in range(self._replicas)]

    def plan(self, members: Mapping[int, Outlook]) -> bool:
        """Divides the backlog among the members of the last commit. Returns whether the data has ended."""
        backlog = self.backlog
        per_step = members[self._replica].batches_per_step
        ends = [outlook.end for outlook in members.values() if outlook.end]
        if ends:
            self._take_over_rest(ends, per_step)
        elif not backlog:
            self._take_over_overdue(members, per_step)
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

    def _take_over_overdue(self, members: Mapping[int, Outlook], per_step: int) -> None:
        """Takes over the training steps that the replicas which are too far behind have missed."""
        counts = self._counts()
        lags = [(max(counts) - count) // per_step for count in counts]
        steps_left = min(outlook.steps_left for outlook in members.values())
        for replica in overdue(lags, members, steps_left):
            max_steps = max(MAX_TAKEOVER // per_step, 1)
            self._take_over(replica, min(lags[replica], max_steps) * per_step)

    def _take_over_rest(self, ends: Sequence[Place], per_step: int) -> None:
        """Takes over the training steps that precede the end of the shortest shard, where a healthy run ends."""
        limits = [min(index for _, index in ends)] * len(self._layout.offsets)
        for replica, count in enumerate(self._counts()):
            rest = len(self._layout.untrained(replica, count, limits))
            self._take_over(replica, rest - rest % per_step)
        for end in ends:
            self.backlog.drop_from(end)

    def _take_over(self, replica: int, batches: int) -> None:
        """Moves the next batches of a replica to the backlog."""
        if not batches:
            return
        logger.info("replica %d is behind in the data; the replicas share its next %d batches", replica, batches)
        count, bookmarks = self._position_of(replica)
        for number in range(count, count + batches):
            shard, index = self._layout.locate(replica, number)
            self.backlog.add(replica, (shard, index), bookmarks.get(shard, START))
        self._committed[replica] = pickle.dumps((count + batches, bookmarks))

    def totals(self) -> BatchTotals:
        backlog = self.backlog
        counts = self._counts()
        trained = sum(self._layout.offsets) + sum(counts) - len(backlog) - backlog.missing
        behind = 0 if backlog.data_ended else sum(max(counts) - count for count in counts)
        return BatchTotals(trained, skipped=len(backlog) + behind, taken_over=backlog.trained)

    def planned_tokens(self, step: int) -> int:
        """Returns the tokens that a run without failures has after this training step."""
        since, before, step_tokens = self.plan_start
        return before + (step - since) * step_tokens

    def close(self) -> None:
        self._readers.clear()

    def rewind(self) -> None:
        """Returns to the committed position, after the work since then was discarded."""
        self.count = self._position_of(self._replica)[0]

    def state_dict(self) -> dict[str, Any]:
        """Returns the committed positions. They are the same on all replicas."""
        return {
            "name": self._name,
            "offsets": list(self._layout.offsets),
            "positions": list(self._committed),
            "backlog": pickle.dumps(vars(self.backlog)),
            "tokens": pickle.dumps((self.tokens, self.plan_start)),
        }

    def load_token_count(self, state: Mapping[str, Any]) -> None:
        """Loads the part of a state that describes the model, and so still holds if the data starts anew."""
        if "tokens" in state:
            self.tokens, self.plan_start = pickle.loads(state["tokens"])

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continues from committed positions, which may be those of another replica count."""
        self.load_token_count(state)
        build, name = self._source_for(state["name"])
        if name != self._name:
            logger.info("the data continues with %s, which the checkpoint was trained with", name)
            self._build, self._name = build, name
            self._readers.clear()
        if state["name"] != self._name:
            logger.warning("the dataset changed from %s to %s; reading it from the start", state["name"], self._name)
            self.start_at([0] * self._replicas)
            return
        layout = Layout(len(state["positions"]), tuple(state["offsets"]))
        if layout != self._layout or state["positions"][self._replica] != self._committed[self._replica]:
            self._readers.clear()
        self._layout = layout
        self._committed = list(state["positions"])
        self.backlog = Backlog(**pickle.loads(state["backlog"])) if "backlog" in state else Backlog()
        if layout.replicas != self._replicas:
            self._redistribute()
        self.rewind()

    def _source_for(self, stored_name: str) -> Source:
        """Returns the loader that a checkpoint names, or else that of a new run."""
        for build, name in self.sources:
            if name == stored_name:
                return build, name
        return self.sources[0]

    def _redistribute(self) -> None:
        """Converts the positions of another replica count to this job's.

        Each shard continues after the last batch that any replica has taken from it, or level with the other shards.
        The batches that this passes over go to the backlog.
        """
        old = self._layout
        offsets = list(old.offsets)
        newest: dict[int, Bookmark] = {}
        for replica in range(old.replicas):
            count, bookmarks = self._position_of(replica)
            for shard, end in old.ends(replica, count).items():
                offsets[shard] = max(offsets[shard], end)
            for shard, bookmark in bookmarks.items():
                newest[shard] = max(newest.get(shard, START), bookmark)
        offsets = self._level(offsets)
        backlog = self.backlog
        for replica in range(old.replicas):
            count, bookmarks = self._position_of(replica)
            for shard, index in old.untrained(replica, count, offsets):
                backlog.add(replica, (shard, index), bookmarks.get(shard, START))
        backlog.divide(range(self._replicas), 1)
        logger.warning(
            "the replica count changed from %d to %d: continuing %d data shards, with %d batches left to catch up on",
            old.replicas, self._replicas, len(offsets), len(backlog),
        )  # fmt: skip
        self.start_at(offsets, newest)
        self.backlog = backlog

    def _level(self, offsets: list[int]) -> list[int]:
        """Moves the offsets up toward the highest one.

        A layout advances all shards at the same rate, so one that starts behind would stay behind.
        """
        return [min(max(offsets), offset + MAX_TAKEOVER) for offset in offsets]


class MicroBatchLoader(ReplicaLoader):
    """Reads any of the micro-batches of the next global batch, for `--constant-batch`.

    The shards take turns to supply them. The state is that of a ReplicaLoader with one replica per shard, so the
    replica count of a job does not affect it, and each class can continue from the other's checkpoints.

    Attributes:
        configured_count: The micro-batches of a training step, or 0 for one per shard.
        batches_each: The loader's batches in a micro-batch: more than one in a pipeline.
        share: The micro-batches that this replica expects to compute.
    """

    _max_skip = REPLAY_BATCHES

    def __init__(self, build: Callable[[int, int], Any], name: str, replica: int, replicas: int) -> None:
        self.configured_count = 0
        self.batches_each = 1
        self._job_replica = replica
        self._job_replicas = replicas
        self.share: set[int] = set()
        self._selected: deque[tuple[int, int]] = deque()
        super().__init__(build, name, 0, replicas)

    def configure(self, micro_batches: int, batches_each: int) -> None:
        self.configured_count = micro_batches
        self.batches_each = batches_each
        self.share = set(self.usual_share(self._job_replica))

    @property
    def micro_batches(self) -> int:
        return self.configured_count or self._replicas

    def usual_share(self, replica: int) -> range:
        """Returns the micro-batches of a replica while none is absent."""
        total = self.micro_batches
        return range(replica * total // self._job_replicas, (replica + 1) * total // self._job_replicas)

    def start_at(self, offsets: Sequence[int], bookmarks: Mapping[int, Bookmark] | None = None) -> None:
        self._replicas = len(offsets)
        super().start_at(offsets, bookmarks)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._replicas = len(state["offsets"])
        super().load_state_dict(state)
        self.share = set(self.usual_share(self._job_replica))
        if self.backlog:
            logger.warning("--constant-batch skips %d batches that absent replicas have left behind", len(self.backlog))

    def _level(self, offsets: list[int]) -> list[int]:
        return offsets  # it does not read the backlog

    def plan(self, members: Mapping[int, Outlook]) -> bool:
        """Returns whether the data has ended. There is no backlog, since each step trains all its micro-batches."""
        return any(outlook.end for outlook in members.values())

    def rewind(self) -> None:
        self.count = 0  # becomes 1 when the uncommitted step is complete
        self._starts = [offset + self._position_of(shard)[0] for shard, offset in enumerate(self._layout.offsets)]

    def _plan(self, starts: list[int]) -> tuple[list[tuple[int, int]], list[int]]:
        """Returns the shard and first batch of each micro-batch of the step from `starts`, and its ends."""
        ends = list(starts)
        plan = []
        turn = sum(starts) // self.batches_each
        for shard in sorted((turn + later) % len(starts) for later in range(self.micro_batches)):
            plan.append((shard, ends[shard]))
            ends[shard] += self.batches_each
        return plan, ends

    def _bookmark(self, shard: int) -> Bookmark:
        return self._position_of(shard)[1].get(shard, START)

    def select(self, number: int) -> None:
        """Makes the iterator return the batches of this micro-batch next."""
        shard, first = self._plan(self._starts)[0][number]
        self._selected = deque((shard, first + index) for index in range(self.batches_each))

    def __iter__(self) -> Iterator[Batch]:
        while (batch := self._read(*self._selected.popleft())) is not None:
            yield batch

    def find_end(self, batches: int) -> Place | None:
        """Reads this replica's share of another step, whatever `batches` is. Returns a missing batch, if any."""
        plan, ends = self._plan(self._starts)
        if self.count:  # this step is complete, but not committed yet
            plan = self._plan(ends)[0]
        for number in sorted(self.share or {0}):
            shard, first = plan[number]
            last = first + self.batches_each - 1
            if self._read(shard, last) is None:
                return shard, last
        return None

    def position(self) -> bytes:
        """Ends the step, and returns the states of the loaders that have advanced in it."""
        self.count = 1
        ends = self._plan(self._starts)[1]
        return pickle.dumps({
            shard: reader.bookmark()
            for shard, reader in self._readers.items()
            if self._bookmark(shard)[0] < reader.read <= ends[shard]
        })  # fmt: skip

    def commit(self, positions: Mapping[int, bytes]) -> None:
        ends = self._plan(self._starts)[1]
        bookmarks = [self._bookmark(shard) for shard in range(len(ends))]
        for index, (replica, position) in enumerate(sorted(positions.items())):
            share = len(range(index, self.micro_batches, len(positions)))
            self.tokens[replica] += share * self.batches_each * self.batch_tokens
            for shard, bookmark in pickle.loads(position).items():
                bookmarks[shard] = max(bookmarks[shard], bookmark)
        for shard, offset in enumerate(self._layout.offsets):
            self._committed[shard] = pickle.dumps((ends[shard] - offset, {shard: bookmarks[shard]}))
            if shard in self._readers and self._readers[shard].read + REPLAY_BATCHES < self._starts[shard]:
                del self._readers[shard]  # its usual replica is back
        self.rewind()
