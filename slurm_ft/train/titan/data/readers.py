"""Reads the batches of a data shard by index, through any torchtitan loader."""

from __future__ import annotations

import pickle
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterator
from typing import Any

from slurm_ft.train.patches.torchdata_internals import correct_next_resume
from slurm_ft.train.titan.backlog import Bookmark

Batch = Any
"""A pair of inputs and labels, or a microbatch object since torchtitan 0.4."""
START: Bookmark = (0, b"")
REPLAY_BATCHES = 64
"""Batches kept per shard, so that a repeated step does not have to reopen and seek a streaming dataset."""


class ShardReader:
    """Reads the batches of one shard by index."""

    def __init__(self, loader: Any, start: Bookmark) -> None:
        self.loader = loader
        if hasattr(loader, "close"):
            weakref.finalize(self, loader.close)  # stops its prefetching threads
        self.read, state = start
        if state:
            loader.load_state_dict(pickle.loads(state))
            correct_next_resume(loader)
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


class ShardReaders:
    """The open readers of a dataset. `build(shard, shards)` returns the config's loader for one of its shards.

    A shard is reopened if peers have read more than `max_skip` batches further.
    """

    def __init__(self, build: Callable[[int, int], Any], max_skip: int) -> None:
        self.build = build
        self._max_skip = max_skip
        self._open: dict[int, ShardReader] = {}

    def read(self, shard: int, index: int, shards: int, start: Bookmark) -> Batch | None:
        """Returns a batch, or None after the end of the data. A new reader would begin at `start`."""
        reader = self._open.get(shard)
        if reader is None or not self._is_worth_keeping(reader, index, start):
            # A new loader, because loading a state does not take torchtitan's datasets back to an earlier epoch.
            self._open[shard] = ShardReader(self.build(shard, shards), start)
        return self._open[shard].get(index)

    def _is_worth_keeping(self, reader: ShardReader, index: int, start: Bookmark) -> bool:
        """Returns whether a reader gets to `index`, and is not far behind a new one that begins at `start`."""
        return reader.reaches(index) and start[0] <= reader.read + self._max_skip

    def progress(self) -> dict[int, int]:
        """Returns how many batches of each open shard have been read."""
        return {shard: reader.read for shard, reader in self._open.items()}

    def bookmarks(self, shards: Collection[int]) -> dict[int, Bookmark]:
        """Returns the bookmarks of those of the `shards` that are open."""
        return {shard: reader.bookmark() for shard, reader in self._open.items() if shard in shards}

    def keep_only(self, shards: Collection[int]) -> None:
        self._open = {shard: reader for shard, reader in self._open.items() if shard in shards}

    def close(self, shard: int) -> None:
        del self._open[shard]

    def close_all(self) -> None:
        self._open.clear()
