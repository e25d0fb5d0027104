"""How the ranks of a replica agree: `ReplicaGroup`, over a process group or a store.

Every method of a group is a collective: all ranks must make the same calls in the same order, from one thread. For an
agreement that must not block, see step_agreement.py.
"""

from __future__ import annotations

import abc
import contextlib
import itertools
import pickle
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from types import ModuleType
from typing import Any, TypeVar

import torch
import torch.distributed as dist

T = TypeVar("T")
R = TypeVar("R")


class ReplicaGroup(abc.ABC):
    """The ranks of one replica, which exchange small values."""

    rank: int
    size: int

    @abc.abstractmethod
    def gather(self, value: T) -> list[T]:
        """Returns the values of all ranks, in the order of the ranks. For more than a few bytes, see `reduce`."""

    @abc.abstractmethod
    def broadcast(self, compute: Callable[[], T]) -> T:
        """Calls `compute` in rank 0, and returns its result in all ranks. Rank 0 may return before the others call."""

    def collect(self, value: T) -> list[T]:
        """Like `gather`, but only rank 0 receives the values. The others get an empty list."""
        values = self.gather(value)
        return values if self.rank == 0 else []

    def scatter(self, compute: Callable[[], Sequence[T]]) -> T:
        """Calls `compute` in rank 0, which returns one value per rank. Returns this rank's."""
        return self.broadcast(compute)[self.rank]

    def reduce(self, value: T, combine: Callable[[list[T]], R]) -> R:
        """Combines the values of all ranks in rank 0, and returns the result in all ranks."""
        values = self.collect(value)
        return self.broadcast(lambda: combine(values))

    def any(self, condition: bool) -> bool:
        return any(self.gather(condition))

    def all(self, condition: bool) -> bool:
        return not self.any(not condition)

    def barrier(self) -> None:
        self.any(False)

    def first_error(self, error: str) -> str:
        """Returns the error of the lowest rank that has one, or ""."""
        return next(filter(None, self.gather(error)), "")


class DistributedGroup(ReplicaGroup):
    """Communicates over a process group, by default the global one. Also works in a single rank that has none.

    `device` is this rank's device. With it, `any` takes one small all-reduce, and the script need not have selected
    its GPU.
    """

    def __init__(self, device: torch.device | None = None, process_group: Any = None) -> None:
        self._device = device
        self._process_group = process_group
        self.rank = int(dist.get_rank(process_group)) if dist.is_initialized() else 0
        self.size = int(dist.get_world_size(process_group)) if dist.is_initialized() else 1

    def gather(self, value: T) -> list[T]:
        values = [value] * self.size
        if self.size > 1:
            with self._on_device():
                dist.all_gather_object(values, value, group=self._process_group)
        return values

    def broadcast(self, compute: Callable[[], T]) -> T:
        values: list[Any] = [compute() if self.rank == 0 else None]
        if self.size > 1:
            with self._on_device():
                dist.broadcast_object_list(values, self._root(), group=self._process_group)
        result: T = values[0]
        return result

    def collect(self, value: T) -> list[T]:
        values = [value] * self.size if self.rank == 0 else []
        if self.size > 1:
            with self._on_device():
                dist.gather_object(value, values or None, self._root(), group=self._process_group)
        return values

    def scatter(self, compute: Callable[[], Sequence[T]]) -> T:
        if self.size == 1:
            return compute()[0]
        values = list(compute()) if self.rank == 0 else None
        own: list[Any] = [None]
        with self._on_device():
            dist.scatter_object_list(own, values, self._root(), group=self._process_group)
        result: T = own[0]
        return result

    def _root(self) -> int:
        """Returns the global number of this group's rank 0."""
        return 0 if self._process_group is None else int(dist.get_global_rank(self._process_group, 0))

    def any(self, condition: bool) -> bool:
        if self.size == 1 or not self._can_reduce():
            return super().any(condition)
        flag = torch.tensor([int(condition)], device=self._device)
        dist.all_reduce(flag, dist.ReduceOp.MAX, self._process_group)
        return bool(flag.item())

    def _can_reduce(self) -> bool:
        """A model that is offloaded to the CPU may have a process group with NCCL alone."""
        if self._device is None:
            return False
        return bool(self._device.type != "cpu" or "gloo" in str(dist.get_backend(self._process_group)))

    def _on_device(self) -> contextlib.AbstractContextManager[Any]:
        """NCCL sends objects through the current GPU, which must be this rank's."""
        if self._device is None or self._device.type != "cuda":
            return contextlib.nullcontext()
        selected: contextlib.AbstractContextManager[Any] = torch.cuda.device(self._device)
        return selected


class StoreGroup(ReplicaGroup):
    """Communicates through a store, so it needs neither a process group nor the GPU.

    No other group may use the same `prefix` in that store. `codec` is `json` or `pickle`. `timeout` is how long to wait
    for another rank, by default the store's.
    """

    def __init__(
        self,
        store: Any,
        rank: int,
        size: int,
        prefix: str = "",
        codec: ModuleType = pickle,
        timeout: timedelta | None = None,
    ) -> None:
        self.rank = rank
        self.size = size
        self._shared_store = store
        self._prefix = prefix
        self._codec = codec
        self._wait_timeout = timeout
        self._exchanges = itertools.count()

    def gather(self, value: T) -> list[T]:
        keys = self._next_keys()
        self._shared_store.set(keys[self.rank], self._codec.dumps(value))
        return self._read(keys)

    def broadcast(self, compute: Callable[[], T]) -> T:
        key = self._next_keys()[0]
        if self.rank == 0:
            self._shared_store.set(key, self._codec.dumps(compute()))
        result: T = self._read([key])[0]
        return result

    def _next_keys(self) -> list[str]:
        exchange = next(self._exchanges)
        return [f"{self._prefix}{exchange}/{rank}" for rank in range(self.size)]

    def _read(self, keys: list[str]) -> list[Any]:
        if self._wait_timeout is not None:
            self._shared_store.wait(keys, self._wait_timeout)
        return [self._codec.loads(data) for data in self._shared_store.multi_get(keys)]


_substitute: ReplicaGroup | None = None


def replica() -> ReplicaGroup:
    """Returns the ranks of this replica. Do not hold on to the result: the process group may not exist yet."""
    return _substitute or DistributedGroup()


@contextlib.contextmanager
def through(group: ReplicaGroup | None) -> Iterator[None]:
    """Within the context, `group` stands in for a default process group that does not exist yet."""
    global _substitute
    _substitute = group
    try:
        yield
    finally:
        _substitute = None


def device_for(model_device: torch.device) -> torch.device:
    """Returns the device on which the default group communicates."""
    return model_device if dist.is_initialized() and dist.get_backend() != "gloo" else torch.device("cpu")
