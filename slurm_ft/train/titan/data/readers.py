"""Reads the batches of a data shard by index, through any torchtitan loader."""

from __future__ import annotations

import pickle
import weakref
from collections import deque
from collections.abc import Iterator
from typing import Any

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
