"""How the ranks of a replica agree: `ReplicaGroup`, which exchanges small values through a store.

A store needs no GPU, and no connection that the program does not have already. A gloo group would need one between any
two ranks, on an interface that a job with NCCL alone need not have configured.

Every method of a group is a collective: all ranks must make the same calls in the same order, from one thread at a
time. None waits for the GPU. For an agreement that must not block, see step_agreement.py.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import pickle
import struct
import weakref
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from slurm_ft.train import signing
from slurm_ft.train.patches.torch_internals import default_store, default_timeout
from slurm_ft.train.runtime import gpu

T = TypeVar("T")
R = TypeVar("R")

PART_BYTES = 4 << 20
"""A TCPStore closes the connection that sends a value of more than 8 MiB."""
HEADER = struct.Struct("<I32s")
"""Begins a message: the number of its parts, and its signature."""
LONG_WAIT = timedelta(days=1)
"""For a rank whose work may take any time. Hang detection ends a run that is stuck."""


class ReplicaGroup:
    """The ranks of one replica.

    `connect` returns a client of their store that nobody else uses, because a client that waits can do nothing else. It
    is called for the first exchange. `timeout` is how long to wait for another rank.
    """

    def __init__(self, connect: Callable[[], Any], rank: int, size: int, timeout: timedelta) -> None:
        self.rank = rank
        self.size = size
        self._connect = connect
        self._timeout = timeout
        self._exchanges = itertools.count()

    def gather(self, value: T) -> list[T]:
        """Returns the values of all ranks, in the order of the ranks. For more than a few bytes, see `reduce`."""
        return self.reduce(value, list)

    def collect(self, value: T) -> list[T]:
        """Like `gather`, but only rank 0 receives the values. The others get an empty list."""
        values: list[T] = []
        self.reduce(value, values.extend)
        return values

    def broadcast(self, compute: Callable[[], T]) -> T:
        """Calls `compute` in rank 0, and returns its result in all ranks."""
        results = [compute()] if self.rank == 0 else []
        return self._exchange(None, lambda _: results, own_answer=0)

    def broadcast_patiently(self, compute: Callable[[], T]) -> T:
        """Like `broadcast`, but ranks wait for LONG_WAIT, and not for the timeout that the program has chosen."""
        if self.size == 1:
            return compute()
        self._store.set_timeout(LONG_WAIT)
        try:
            return self.broadcast(compute)
        finally:
            self._store.set_timeout(self._timeout)

    def scatter(self, compute: Callable[[], Sequence[T]]) -> T:
        """Calls `compute` in rank 0, which returns one value per rank. Returns this rank's."""
        results = compute() if self.rank == 0 else []
        return self._exchange(None, lambda _: results, own_answer=self.rank)

    def reduce(self, value: T, combine: Callable[[list[T]], R]) -> R:
        """Combines the values of all ranks in rank 0, and returns the result in all ranks."""
        return self._exchange(value, lambda values: [combine(values)], own_answer=0)

    def any(self, condition: bool) -> bool:
        return self.reduce(condition, any)

    def all(self, condition: bool) -> bool:
        return self.reduce(condition, all)

    def barrier(self) -> None:
        self.any(False)

    def first_error(self, error: str) -> str:
        """Returns the error of the lowest rank that has one, or ""."""
        return self.reduce(error, lambda errors: next(filter(None, errors), ""))

    def _exchange(self, value: T, answer: Callable[[list[T]], Sequence[R]], own_answer: int) -> R:
        """Rank 0 makes answers from the values of all ranks, and each rank reads one. No key is left in the store."""
        if self.size == 1:
            return answer([value])[0]
        number = next(self._exchanges)
        if self.rank == 0:
            return self._answer(number, value, answer)
        sent = self._send(f"{number}/value/{self.rank}", value)
        result: R = self._receive([f"{number}/answer/{own_answer}"])[0]
        self._delete(sent)
        is_last = self._store.add(f"{number}/readers", 1) == self.size - 1
        if is_last:
            self._store.set(f"{number}/read", "")
        return result

    def _answer(self, number: int, value: T, answer: Callable[[list[T]], Sequence[R]]) -> R:
        others = self._receive([f"{number}/value/{rank}" for rank in range(1, self.size)])
        answers = answer([value, *others])
        sent = []
        for index, each in enumerate(answers):
            sent += self._send(f"{number}/answer/{index}", each)
        self._store.wait([f"{number}/read"])  # the store may end with this process, or with its process group
        self._delete([*sent, f"{number}/readers", f"{number}/read"])
        return answers[0]

    @functools.cached_property
    def _store(self) -> Any:
        client = self._connect()
        client.set_timeout(self._timeout)
        prefix = f"slurm_ft/ranks/{self.size}"
        # The store counts the groups, because it may outlive a process group, or the process.
        number = client.add(f"{prefix}/groups/{self.rank}", 1)
        return dist.PrefixStore(f"{prefix}/{number}", client)

    def _send(self, name: str, value: Any) -> list[str]:
        """Writes a signed value to the store, in parts. Returns the keys that it has written."""
        data = pickle.dumps(value)
        starts = range(0, len(data), PART_BYTES)
        keys = _keys_of(name, len(starts))
        header = HEADER.pack(len(starts), signing.signature_of(name, data))
        self._store.set(name, header + data[:PART_BYTES])
        for key, start in zip(keys[1:], starts[1:], strict=True):
            self._store.set(key, data[start : start + PART_BYTES])
        return keys

    def _receive(self, names: list[str]) -> list[Any]:
        values = []
        for name, first in zip(names, self._store.multi_get(names), strict=True):
            parts, signature = HEADER.unpack_from(first)
            others = map(self._store.get, _keys_of(name, parts)[1:])
            data = b"".join([first[HEADER.size :], *others])
            signing.require(name, data, signature)
            values.append(pickle.loads(data))
        return values

    def _delete(self, keys: list[str]) -> None:
        for key in keys:
            self._store.delete_key(key)


def _keys_of(name: str, parts: int) -> list[str]:
    return [name, *(f"{name}/{part}" for part in range(1, parts))]


_substitute: ReplicaGroup | None = None
_by_process_group: weakref.WeakKeyDictionary[Any, ReplicaGroup] = weakref.WeakKeyDictionary()


def replica() -> ReplicaGroup:
    """Returns the ranks of this replica. Do not hold on to the result: the process group may not exist yet."""
    if _substitute is not None:
        return _substitute
    if not dist.is_initialized():
        return new_group()
    if dist.group.WORLD not in _by_process_group:
        _by_process_group[dist.group.WORLD] = new_group()
    return _by_process_group[dist.group.WORLD]


def new_group(timeout: timedelta | None = None) -> ReplicaGroup:
    """Returns the ranks of the default process group, or this rank alone. By default, they wait as long as it does."""
    if not dist.is_initialized():
        return ReplicaGroup(dist.HashStore, 0, 1, timedelta(0))
    return ReplicaGroup(_connect, dist.get_rank(), dist.get_world_size(), timeout or default_timeout())


def _connect() -> Any:
    store = default_store()
    return store.clone() if hasattr(store, "clone") else store  # torch has it since 2.8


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
    """Returns the device on which the default process group sends tensors."""
    if not dist.is_initialized() or dist.get_backend() == "gloo":
        return torch.device("cpu")
    if model_device.type != "cpu" or dist.get_world_size() == 1:
        return model_device
    # A model that is offloaded to the CPU may have a process group with NCCL alone.
    has_cpu_backend = "cpu:" in dist.get_backend_config()
    return model_device if has_cpu_backend else gpu.device()
