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
Snapshot = tuple[int, bytes]
"""The number of batches that a shard's loader has returned, and its pickled state at that point."""
START: Snapshot = (0, b"")
REPLAY_BATCHES = 64
"""Batches kept per shard, so that a repeated step does not have to reopen and seek a streaming dataset."""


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

    def __init__(self, loader: Any, start: Snapshot) -> None:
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

    def __init__(self, build: Callable[[int, int], Any], name: str, replica: int, replicas: int) -> None:
        self._build, self._name, self._replica, self._replicas = build, name, replica, replicas
        self._readers: dict[int, _ShardReader] = {}
        self.start_at([0] * replicas)

    def start_at(self, offsets: Sequence[int], snapshots: Mapping[int, Snapshot] | None = None) -> None:
        """Starts all replicas after `offsets` batches of each shard. A shard without a snapshot skips them by
        reading."""
        self._layout = Layout(self._replicas, tuple(offsets))
        self._committed: list[bytes] = []
        for replica in range(self._replicas):
            shards = self._layout.ends(replica, len(offsets)) if snapshots else {}
            self._committed.append(pickle.dumps((0, {shard: (snapshots or {}).get(shard, START) for shard in shards})))
        self._readers.clear()
        self.rewind()

    def _position_of(self, replica: int) -> tuple[int, dict[int, Snapshot]]:
        count, snapshots = pickle.loads(self._committed[replica])
        return count, snapshots

    def _batch(self, count: int) -> Batch | None:
        shard, index = self._layout.locate(self._replica, count)
        if shard not in self._readers or not self._readers[shard].reaches(index):
            # A new loader, because loading a state does not take torchtitan's datasets back to an earlier epoch.
            start = self._position_of(self._replica)[1].get(shard, START)
            self._readers[shard] = _ShardReader(self._build(shard, len(self._layout.offsets)), start)
        return self._readers[shard].get(index)

    def __iter__(self) -> Iterator[Batch]:
        while (batch := self._batch(self.count)) is not None:
            self.count += 1
            yield batch

    def has(self, batches: int) -> bool:
        """Returns whether that many more batches are available. Reads them ahead."""
        return all(self._batch(self.count + ahead) is not None for ahead in range(batches))

    def position(self) -> bytes:
        """Returns this replica's current position, for `commit`."""
        snapshots = self._position_of(self._replica)[1]
        for shard, end in self._layout.ends(self._replica, self.count).items():
            reader = self._readers.get(shard)
            if reader is not None and snapshots.get(shard, START)[0] < reader.read <= end:
                snapshots[shard] = reader.read, pickle.dumps(reader.loader.state_dict())
        return pickle.dumps((self.count, snapshots))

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
        if state["name"] != self._name:
            logger.warning("the dataset changed from %s to %s; reading it from the start", state["name"], self._name)
            self.start_at([0] * self._replicas)
            return
        layout = Layout(len(state["positions"]), tuple(state["offsets"]))
        if layout != self._layout or state["positions"][self._replica] != self._committed[self._replica]:
            self._readers.clear()
        self._layout, self._committed = layout, list(state["positions"])
        if layout.replicas != self._replicas:
            self._redistribute()
        self.rewind()

    def _redistribute(self) -> None:
        """Continues each shard after the last batch that any replica has taken from it."""
        old = self._layout
        offsets, trained = list(old.offsets), 0
        newest: dict[int, Snapshot] = {}
        for replica in range(old.replicas):
            count, snapshots = self._position_of(replica)
            trained += count
            for shard, end in old.ends(replica, count).items():
                offsets[shard] = max(offsets[shard], end)
            for shard, snapshot in snapshots.items():
                newest[shard] = max(newest.get(shard, START), snapshot)
        logger.warning(
            "the replica count changed from %d to %d: continuing %d data shards, %d batches skipped, none repeated",
            old.replicas, self._replicas, len(offsets), sum(offsets) - sum(old.offsets) - trained,
        )  # fmt: skip
        self.start_at(offsets, newest)
