"""Keeps the position of each rank's data stream in all replicas, so that it survives the loss of that rank."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from slurm_ft.errors import UsageError
from slurm_ft.train.notices import warn
from slurm_ft.train.patches.torchdata_internals import correct_next_resume
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.state.codec import UnsafeValue, deserialize, serialize

if TYPE_CHECKING:
    from slurm_ft.train.replicas.optimizer.replicated import ReplicatedOptimizer

LAYOUT = "stream layout"
_EXHAUSTED = object()


class StreamLoader:
    """Iterates endlessly over a loader with `state_dict`, such as torchdata's StatefulDataLoader.

    After a restart, a resume or a failed step, each rank continues behind its last batch that was trained. Shard the
    dataset over all ranks of all replicas. The streams of an absent replica wait for its return.

    Args:
        loader: This rank's loader. Its state is sent to the other replicas at every step, so it should be small.
        optimizer: The ReplicatedOptimizer.

    Attributes:
        epoch: How often this rank has exhausted its loader. It is passed to `set_epoch` of the dataset and sampler.

    Raises:
        UsageError: The loader has no state or no batches, or the run resumes with other numbers of ranks.
    """

    def __init__(self, loader: Any, optimizer: ReplicatedOptimizer) -> None:
        if not hasattr(loader, "load_state_dict"):
            raise UsageError(
                "StreamLoader needs a loader with a state: use torchdata's StatefulDataLoader, or for a generator see "
                "`slurm-ft docs replicas streaming-data`"
            )
        is_optimizer_free = hasattr(optimizer, "sync") and optimizer.sync.stream is None
        if not is_optimizer_free:
            raise UsageError("StreamLoader needs a ReplicatedOptimizer of its own: mix several streams in the dataset")
        self._loader = loader
        self._sync = optimizer.sync
        self._sync.stream = self
        info = RankInfo.from_environ().in_group()
        self._rank = str(info.rank)
        self._key = f"stream {info.replica}.{self._rank}"
        self._layout = f"{info.replicas} x {info.ranks}"
        self._batches: Iterator[Any] | None = None
        self._initial_position: str | None = None  # to which it rewinds before this rank's first commit
        self._has_checked_types = False
        self.epoch = 0

    def __iter__(self) -> StreamLoader:
        return self

    def __next__(self) -> Any:
        if self._batches is None:
            self._batches = self._resume()
        batch = next(self._batches, _EXHAUSTED)
        if batch is _EXHAUSTED:
            self._set_epoch(self.epoch + 1)
            self._batches = iter(self._loader)
            batch = next(self._batches, _EXHAUSTED)
        if batch is _EXHAUSTED:
            raise UsageError("this rank's loader yields no batches: the dataset needs at least one shard per rank")
        return batch

    def _set_epoch(self, epoch: int) -> None:
        self.epoch = epoch
        for name in ("dataset", "sampler"):
            part = getattr(self._loader, name, None)
            set_epoch = getattr(part, "set_epoch", None)
            if set_epoch:
                set_epoch(epoch)

    def _resume(self) -> Iterator[Any]:
        """Returns a new iterator over the loader, which begins behind this rank's last committed batch."""
        # Not the preview's position: all ranks share one preview, and the first pass is discarded.
        data = self._sync.state.data
        if LAYOUT in data:
            self._check_stored_positions(data)
        position = data.get(self._key, self._initial_position)
        if position:
            epoch, state = deserialize(position, "the loader's state")
            self._set_epoch(epoch)
            self._loader.load_state_dict(state)
            correct_next_resume(self._loader)
        batches: Iterator[Any] = iter(self._loader)
        self._initial_position = position if position else self._position()
        return batches

    def _check_stored_positions(self, data: Mapping[str, Any]) -> None:
        """Raises UsageError unless this rank can continue from the positions in `data`."""
        if data[LAYOUT] != self._layout:
            raise UsageError(
                f"the data stream was sharded for {data[LAYOUT]} (replicas x ranks), and this run has {self._layout}: "
                "resume with the same numbers, or use GlobalBatchLoader, which allows any"
            )
        if not any(key.endswith(f".{self._rank}") for key in data):
            raise UsageError("the checkpoint lacks this rank's stream position: write it with optimizer.save()")

    def _position(self) -> str:
        return serialize((self.epoch, self._loader.state_dict()))

    def attachment(self) -> bytes:
        """Returns this rank's position for its peers. Called by the optimizer."""
        if self._batches is None:
            return b""
        position = self._position()
        if not self._has_checked_types:
            self._has_checked_types = True
            _warn_if_unloadable(position)
        return json.dumps([self._key, position]).encode()

    def end_step(self, attachments: Sequence[bytes], rewind: bool) -> None:
        """Records the positions of a committed step. Called by the optimizer.

        Args:
            attachments: The positions of the ranks that contributed.
            rewind: Whether this rank must read its batches again.
        """
        if attachments:
            positions = dict(json.loads(attachment) for attachment in attachments)
            state = self._sync.state
            state.data = state.data | positions | {LAYOUT: self._layout}
        if rewind:
            self._batches = None


def _warn_if_unloadable(position: str) -> None:
    try:
        deserialize(position, "the loader's state")
    except UnsafeValue as error:
        warn("stream_state", f"StreamLoader cannot continue after a failed step or a restart: {error}")
