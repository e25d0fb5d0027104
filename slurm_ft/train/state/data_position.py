"""Records where a rank is in an epoch, and takes a data loader back there after a restart.

A loader that has `state_dict` resumes from its own state. Any other is started with the epoch's RNG states, so that it
shuffles as before, and then skips ahead. The last batch is fetched again and compared, so an inexact resume is noticed.
"""

from __future__ import annotations

import sys
import time
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypedDict

import torch

from slurm_ft.train.notices import warn
from slurm_ft.train.patches import data_loader
from slurm_ft.train.patches.datasets import patch_streaming_restart
from slurm_ft.train.patches.torchdata_internals import correct_next_resume
from slurm_ft.train.state import tensor_bytes
from slurm_ft.train.state.readback import Readback
from slurm_ft.train.state.rng import load_random_states, random_states
from slurm_ft.train.state.shards import State

REREAD_SECONDS = 10.0
"""Workers have their own RNGs, which only reading the epoch again can restore. It is done if it takes no longer."""


class _EpochStart(TypedDict, total=False):
    """What determines the order of an epoch. It is stored, and empty before the first epoch."""

    rng: State
    generators: list[torch.Tensor]
    seeds: Sequence[Any]  # a stored state may lack it
    epochs: list[int | None]  # of accelerate's loaders
    workers: list[bool]  # whether each loader had persistent workers running


class _Mark(TypedDict, total=False):
    """The position before one fetch. It is stored."""

    fetched: int
    rng: State
    loaders: Any  # their packed states, if all have one and the epoch has begun


class DataPosition:
    """A rank's position in its data: the `epoch`, and how many batches it has `fetched` in that epoch."""

    def __init__(self) -> None:
        self.epoch = 0
        self.fetched = 0
        self.restored: State = {}
        """The loaded position, until `rewind` has taken the loaders there."""
        self._loaders: Sequence[Any] = ()
        self._start: _EpochStart = {}
        self._marks: list[_Mark] = []  # before each of the last two fetches, because a loader may be one batch ahead
        self._digest = _digest(None)  # of the last batch
        self._expected: int | None = None  # the digest of the batch that follows a `rewind`

    def state_dict(self) -> State:
        if self.restored or not self._start:
            return self.restored
        return {
            "epoch": self.epoch,
            "fetched": self.fetched,
            "start": self._start,
            "marks": self._marks,
            "digest": self._digest.result(),
        }

    def load_state_dict(self, state: State) -> None:
        self.restored = state
        self.epoch = state.get("epoch", 0)

    def start_epoch(self, loaders: Sequence[Any], fetched: int = 0) -> None:
        """Records what determines the order of an epoch. Call it before `iter()` on the loaders."""
        self._loaders = loaders
        self.fetched = fetched
        self._marks = []
        self._start = {
            "rng": random_states(),
            "generators": [generator.get_state() for generator in data_loader.generators(loaders)],
            "seeds": data_loader.sampler_seeds(loaders),
            "epochs": [data_loader.accelerate_epoch(loader) for loader in loaders],
            "workers": [data_loader.has_workers(loader) for loader in loaders],
        }

    def fetch(self, next_batch: Callable[[], Any]) -> Any:
        """Returns `next_batch()`, and records it."""
        mark: _Mark = {"fetched": self.fetched, "rng": random_states()}
        if self.fetched and is_stateful(self._loaders):  # copied, because a loader may return objects that it changes
            mark["loaders"] = tensor_bytes.pack(*tensor_bytes.split([each.state_dict() for each in self._loaders]))
        batch = next_batch()
        self.fetched += 1
        self._marks = [*self._marks[-1:], mark]
        self._digest = _digest(batch)
        if self._expected is not None and self._expected != self._digest.result():
            warn(
                "data_position",
                "the data loader did not resume exactly: its random transforms or its order differ from before the "
                "restart; see `slurm-ft docs trainer data`",
            )
        self._expected = None
        return batch

    def track(self, iterator: Iterator[Any]) -> Iterator[Any]:
        while True:
            try:
                yield self.fetch(iterator.__next__)
            except StopIteration:
                return

    def finish_epoch(self, loader: Any) -> None:
        """Takes a loader behind the end of the restored epoch. Changes the RNG states."""
        start = self.restored["start"]
        has_own_state = start["generators"] or start["epochs"] != [None] or is_stateful([loader])
        if has_own_state:  # the next epoch's order depends on this one
            for _ in self.rewind([loader], loader.__iter__):
                pass
        else:
            data_loader.load_sampler_seeds([loader], start.get("seeds", ()))
            data_loader.set_workers(loader, getattr(loader, "persistent_workers", False))
        self.restored = {}
        self._expected = None

    def rewind(self, loaders: Sequence[Any], start: Callable[[], Iterator[Any]], ahead: int = 0) -> Iterator[Any]:
        """Returns an iterator whose next batch is the last one from before the restart. Changes the RNG states.

        `start()` returns a new iterator over the loaders, which fetches `ahead` batches in advance.
        """
        state = self.restored
        self.restored = {}
        marks = state["marks"]
        iterator = _start_before_last_batch(loaders, start, ahead, state["start"], marks)
        self._loaders = loaders
        self._start = state["start"]
        self._marks = marks[:-1]
        self.epoch = state["epoch"]
        self.fetched = state["fetched"] - 1
        self._expected = state["digest"]
        return iterator


def _start_before_last_batch(
    loaders: Sequence[Any], start: Callable[[], Iterator[Any]], ahead: int, epoch: _EpochStart, marks: list[_Mark]
) -> Iterator[Any]:
    """Returns an iterator at the last of the `marks`. It starts at the first, and repeats the fetches in between."""

    def start_as_before() -> Iterator[Any]:
        _reset_to_epoch_start(loaders, epoch)
        return start()

    has_loader_states = "loaders" in marks[0] and len(marks) > ahead
    if has_loader_states:
        _reset_to_epoch_start(loaders, epoch)
        iterator = _start_from_states(loaders, start, marks[0])
        repeated = marks[ahead:-1]
    else:
        iterator = skip(loaders, start_as_before, marks[0]["fetched"], epoch["workers"])
        repeated = marks[:-1]
    for mark in repeated:
        load_random_states(mark["rng"])
        next(iterator, None)
    load_random_states(marks[-1]["rng"])
    return iterator


def _start_from_states(loaders: Sequence[Any], start: Callable[[], Iterator[Any]], mark: _Mark) -> Iterator[Any]:
    """Loads the loaders' own states, and returns `start()`."""
    if "datasets.iterable_dataset" in sys.modules:  # many programs have a `datasets` of their own
        patch_streaming_restart()
    with data_loader.fixed_order(loaders, start):
        for loader, saved in zip(loaders, tensor_bytes.unpack(mark["loaders"]), strict=True):
            loader.load_state_dict(saved)
            correct_next_resume(data_loader.unwrap(loader))
        return start()


def _reset_to_epoch_start(loaders: Sequence[Any], start: _EpochStart) -> None:
    """Restores what `start_epoch` has recorded, so that the loaders shuffle as before."""
    load_random_states(start["rng"])
    data_loader.load_sampler_seeds(loaders, start.get("seeds", ()))
    for generator, saved in zip(data_loader.generators(loaders), start["generators"], strict=False):
        generator.set_state(saved)
    for loader, epoch in zip(loaders, start["epochs"], strict=True):
        if epoch is not None:
            loader.set_epoch(epoch)


def is_stateful(loaders: Sequence[Any]) -> bool:
    return all(hasattr(data_loader.unwrap(loader), "load_state_dict") for loader in loaders)


def skip(
    loaders: Sequence[Any], start: Callable[[], Iterator[Any]], batches: int, workers: Sequence[bool] = ()
) -> Iterator[Any]:
    """Returns `start()` after its first batches. `workers` says which loaders had persistent workers running."""
    sampler = None
    if len(loaders) == 1 and data_loader.is_indexed(loaders[0]) and not is_stateful(loaders):
        loader = data_loader.unwrap(loaders[0])
        sampler = _SkippingSampler(loader.batch_sampler, REREAD_SECONDS if loader.num_workers else 0.0)
        data_loader.set_batch_sampler(loader, sampler)
    elif batches:
        print(f"slurm-ft: reading {batches} batches again, because the data loader cannot skip them", file=sys.stderr)
    for loader, running in zip(loaders, workers, strict=False):
        data_loader.set_workers(loader, running)  # starting them draws a random number, which changes the shuffle
    if sampler is not None:
        sampler.skip = batches - 1  # the loop below must receive one batch to learn how many were dropped
    iterator = start()
    received = 0
    while True:
        dropped = 0 if sampler is None else sampler.dropped
        if received + dropped >= batches:
            return iterator
        next(iterator, None)
        received += 1
        if sampler is not None and received == 1:
            sampler.start_clock()


class _SkippingSampler:
    """A batch sampler that once drops its first `skip` batches, except those that can be loaded within `seconds`."""

    def __init__(self, inner: Any, seconds: float) -> None:
        self._inner = inner
        self._seconds = seconds
        self._started: float | None = None
        self.skip = 0
        self.dropped = 0

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):  # copy and pickle look for these before __init__ has run
            raise AttributeError(name)
        return getattr(self._inner, name)

    def __len__(self) -> int:
        return len(self._inner)

    def __iter__(self) -> Iterator[Any]:
        return self._batches(iter(self._inner))

    def start_clock(self) -> None:
        """Call it after the first batch. Workers that are not forked import the program first, in any epoch."""
        self._started = time.monotonic()

    def _batches(self, inner: Iterator[Any]) -> Iterator[Any]:
        skip = self.skip
        self.skip = 0
        for index, batch in enumerate(inner):
            if index < skip and (self.dropped or self._too_slow(index / skip)):
                self.dropped += 1
            else:
                yield batch

    def _too_slow(self, done: float) -> bool:
        elapsed = 0.0 if self._started is None else time.monotonic() - self._started
        return elapsed >= self._seconds * max(done, 0.3)  # the first batches say little about the pace


def _digest(batch: Any) -> Readback[int]:
    views = tensor_bytes.sample_views(tensor_bytes.spread(_tensors(batch)))
    return Readback(views, lambda raw: zlib.crc32(b"".join(raw)))


def _tensors(value: Any) -> list[torch.Tensor]:
    if isinstance(value, Mapping):  # sorted, because a collator may build it from a set
        value = [value[key] for key in sorted(value, key=str)]
    if isinstance(value, (list, tuple)):
        return [tensor for item in value[:8] for tensor in _tensors(item)]
    is_readable = type(value) is torch.Tensor and tensor_bytes.is_plain(value) and not value.is_nested
    return [value] if is_readable else []
