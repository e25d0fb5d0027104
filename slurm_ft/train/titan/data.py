"""The data position of a `titan` training, for any torchtitan loader.

Each rank holds the committed position of every replica. The positions are exchanged with each commit, and travel with
the weights to a healing peer and into checkpoints. A replica therefore continues with the first batch that the model
has not seen, wherever its weights come from.

torchtitan's loaders cannot be resharded. So the data keeps the shards of the first job, one per replica of that job,
and a job with another replica count divides the batches of those shards evenly among its replicas (`Layout`).
"""

from __future__ import annotations

import logging
import pickle
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

logger = logging.getLogger(__name__)

Batch = Any
"""A pair of inputs and labels, or a microbatch object since torchtitan 0.4."""
Bookmark = tuple[int, bytes]
"""The number of batches that a shard's loader has returned, and its pickled state at that point."""
START: Bookmark = (0, b"")
REPLAY_BATCHES = 64
"""Batches kept per shard, so that a repeated step does not have to reopen and seek a streaming dataset."""
Source = tuple[Callable[[int, int], Any], str]
"""The `build` and `name` of a ReplicaLoader."""


@dataclass(frozen=True)
class Layout:
    """Assigns the batches of all shards to replicas, starting at each shard's offset.

    One round takes `replicas` batches from each shard, lines them up shard by shard, and cuts the line into equal
    parts. All shards advance at the same rate, and a replica opens only adjacent shards. With as many replicas as
    shards, each replica reads its own shard.
    """

    replicas: int
    offsets: tuple[int, ...]

    def locate(self, replica: int, count: int) -> tuple[int, int]:
        """Returns the shard, and the index in it, of the batch that `replica` trains after `count` others."""
        shards = len(self.offsets)
        rounds, within = divmod(count, shards)
        shard, index = divmod(replica * shards + within, self.replicas)
        return shard, self.offsets[shard] + rounds * self.replicas + index

    def ends(self, replica: int, count: int) -> dict[int, int]:
        """Returns, by shard, the index after the last batch that `replica` has taken within its first `count`."""
        last_round = (self.locate(replica, n) for n in range(max(count - len(self.offsets), 0), count))
        return {shard: index + 1 for shard, index in last_round}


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

    def reaches(self, index: int) -> bool:
        return index >= self.read - len(self._recent)

    def get(self, index: int) -> Batch | None:
        """Returns None after the end of the data."""
        while self.read <= index:
            batch = next(self._batches, None)
            if batch is None:
                return None
            self._recent.append(batch)
            self.read += 1
        batch = self._recent[index - self.read]
        # The trainer replaces the inputs of a pair with copies on the GPU.
        return (dict(batch[0]), batch[1]) if isinstance(batch, tuple | list) else batch


class ReplicaLoader:
    """The batches of one rank. `build(shard, shards)` returns the config's loader for a shard of the dataset `name`."""

    count: int
    """The batches that this replica has trained in the current layout, including uncommitted ones."""
    sample: Batch = None
    """The batch that was read last."""

    def __init__(self, build: Callable[[int, int], Any], name: str, replica: int, replicas: int) -> None:
        self._build = build
        self._name = name
        self.sources: list[Source] = [(build, name)]
        """The loaders whose positions this one can continue. The last is the config's own."""
        self._replica = replica
        self._replicas = replicas
        self._readers: dict[int, _ShardReader] = {}
        self.start_at([0] * replicas)

    def start_at(self, offsets: Sequence[int], bookmarks: Mapping[int, Bookmark] | None = None) -> None:
        """Starts all replicas after `offsets` batches of each shard. A shard without a bookmark skips them by
        reading."""
        self._layout = Layout(self._replicas, tuple(offsets))
        # A position is opaque outside this class, and a stored format: a pickle of the count and the bookmarks.
        self._committed: list[bytes] = []
        for replica in range(self._replicas):
            shards = self._layout.ends(replica, len(offsets)) if bookmarks else {}
            self._committed.append(pickle.dumps((0, {shard: (bookmarks or {}).get(shard, START) for shard in shards})))
        self._readers.clear()
        self.rewind()

    def use_config_loader(self) -> None:
        """Precedes `start_at` for a checkpoint that does not name its loader, such as one of plain torchtitan."""
        self._build, self._name = self.sources[-1]

    def _position_of(self, replica: int) -> tuple[int, dict[int, Bookmark]]:
        count, bookmarks = pickle.loads(self._committed[replica])
        return count, bookmarks

    def _batch(self, count: int) -> Batch | None:
        return self._read(*self._layout.locate(self._replica, count))

    def _bookmark(self, shard: int) -> Bookmark:
        return self._position_of(self._replica)[1].get(shard, START)

    def _read(self, shard: int, index: int) -> Batch | None:
        if shard not in self._readers or not self._readers[shard].reaches(index):
            # A new loader, because loading a state does not take torchtitan's datasets back to an earlier epoch.
            self._readers[shard] = _ShardReader(self._build(shard, len(self._layout.offsets)), self._bookmark(shard))
        batch = self._readers[shard].get(index)
        self.sample = self.sample if batch is None else batch
        return batch

    def __iter__(self) -> Iterator[Batch]:
        while (batch := self._batch(self.count)) is not None:
            self.count += 1
            yield batch

    def has(self, batches: int) -> bool:
        """Returns whether that many more batches are available. Reads them ahead."""
        return all(self._batch(self.count + ahead) is not None for ahead in range(batches))

    def position(self) -> bytes:
        """Returns this replica's current position, for `commit`."""
        bookmarks = self._position_of(self._replica)[1]
        for shard, end in self._layout.ends(self._replica, self.count).items():
            reader = self._readers.get(shard)
            # A loader that has read ahead is beyond this position. The older bookmark then stays.
            if reader is not None and bookmarks.get(shard, START)[0] < reader.read <= end:
                bookmarks[shard] = reader.read, pickle.dumps(reader.loader.state_dict())
        return pickle.dumps((self.count, bookmarks))

    def commit(self, positions: Mapping[int, bytes]) -> None:
        """Records that the model contains the data of these replicas up to these positions."""
        for replica, position in positions.items():
            self._committed[replica] = position

    def close(self) -> None:
        self._readers.clear()

    def rewind(self) -> None:
        """Returns to the committed position, after the work since then was discarded."""
        self.count = self._position_of(self._replica)[0]

    def state_dict(self) -> dict[str, Any]:
        """Returns the committed positions. They are the same on all replicas."""
        return {"name": self._name, "offsets": list(self._layout.offsets), "positions": list(self._committed)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continues from committed positions, which may be those of another replica count."""
        build, name = next((source for source in self.sources if source[1] == state["name"]), self.sources[0])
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
        if layout.replicas != self._replicas:
            self._redistribute()
        self.rewind()

    def _redistribute(self) -> None:
        """Continues each shard after the last batch that any replica has taken from it."""
        old = self._layout
        offsets = list(old.offsets)
        trained = 0
        newest: dict[int, Bookmark] = {}
        for replica in range(old.replicas):
            count, bookmarks = self._position_of(replica)
            trained += count
            for shard, end in old.ends(replica, count).items():
                offsets[shard] = max(offsets[shard], end)
            for shard, bookmark in bookmarks.items():
                newest[shard] = max(newest.get(shard, START), bookmark)
        logger.warning(
            "the replica count changed from %d to %d: continuing %d data shards, %d batches skipped, none repeated",
            old.replicas, self._replicas, len(offsets), sum(offsets) - sum(old.offsets) - trained,
        )  # fmt: skip
        self.start_at(offsets, newest)


class MicroBatchLoader(ReplicaLoader):
    """Reads any of the micro-batches of the next global batch, for `--constant-batch`.

    The shards take turns to supply them. The state is that of a ReplicaLoader with one replica per shard, so the
    replica count of a job does not affect it, and each class can continue from the other's checkpoints.

    Attributes:
        configured_count: The micro-batches of a training step, or 0 for one per shard.
        batches_each: The loader's batches in a micro-batch: more than one in a pipeline.
        share: The micro-batches that this replica expects to compute.
    """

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

    def _read(self, shard: int, index: int) -> Batch | None:
        reader = self._readers.get(shard)
        if reader is not None and reader.read + REPLAY_BATCHES < self._bookmark(shard)[0]:
            del self._readers[shard]  # peers have read far ahead
        return super()._read(shard, index)

    def _bookmark(self, shard: int) -> Bookmark:
        return self._position_of(shard)[1].get(shard, START)

    def select(self, number: int) -> None:
        """Makes the iterator return the batches of this micro-batch next."""
        shard, first = self._plan(self._starts)[0][number]
        self._selected = deque((shard, first + index) for index in range(self.batches_each))

    def __iter__(self) -> Iterator[Batch]:
        while (batch := self._read(*self._selected.popleft())) is not None:
            yield batch

    def has(self, batches: int) -> bool:
        """Returns whether this replica's share of another step is available, whatever `batches` is."""
        plan, ends = self._plan(self._starts)
        if self.count:  # this step is complete, but not committed yet
            plan = self._plan(ends)[0]
        wanted = (plan[number] for number in sorted(self.share or {0}))
        return all(self._read(shard, first + self.batches_each - 1) is not None for shard, first in wanted)

    def position(self) -> bytes:
        """Ends the step, and returns the states of the loaders that have advanced in it."""
        self.count = 1
        ends = self._plan(self._starts)[1]
        return pickle.dumps({
            shard: (reader.read, pickle.dumps(reader.loader.state_dict()))
            for shard, reader in self._readers.items()
            if self._bookmark(shard)[0] < reader.read <= ends[shard]
        })  # fmt: skip

    def commit(self, positions: Mapping[int, bytes]) -> None:
        ends = self._plan(self._starts)[1]
        bookmarks = [self._bookmark(shard) for shard in range(len(ends))]
        for position in positions.values():
            for shard, bookmark in pickle.loads(position).items():
                bookmarks[shard] = max(bookmarks[shard], bookmark)
        for shard, offset in enumerate(self._layout.offsets):
            self._committed[shard] = pickle.dumps((ends[shard] - offset, {shard: bookmarks[shard]}))
            if shard in self._readers and self._readers[shard].read + REPLAY_BATCHES < self._starts[shard]:
                del self._readers[shard]  # its usual replica is back
        self.rewind()
