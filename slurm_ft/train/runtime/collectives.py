"""Collectives over the default process group. They also work in a single rank that has no group."""

from __future__ import annotations

import contextlib
import itertools
import pickle
import struct
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import torch
import torch.distributed as dist

T = TypeVar("T")
HEADER = struct.Struct("<qq")
"""The number of the exchange and the length of the payload."""


class StoreGroup:
    """Ranks that exchange small values through a store. Each must make the same exchanges in the same order."""

    def __init__(self, store: Any, rank: int, size: int) -> None:
        self._store = store
        self.rank = rank
        self.size = size
        self._exchanges = itertools.count()

    def gather(self, value: T) -> list[T]:
        exchange = next(self._exchanges)
        self._store.set(f"{exchange}/{self.rank}", pickle.dumps(value))
        return list(map(pickle.loads, self._store.multi_get([f"{exchange}/{rank}" for rank in range(self.size)])))


_substitute: StoreGroup | None = None


@contextlib.contextmanager
def through(group: StoreGroup | None) -> Iterator[None]:
    """Within the context, `group` stands in for a default process group that does not exist yet."""
    global _substitute
    _substitute = group
    try:
        yield
    finally:
        _substitute = None


def rank() -> int:
    if _substitute:
        return _substitute.rank
    return int(dist.get_rank()) if dist.is_initialized() else 0


def world_size() -> int:
    if _substitute:
        return _substitute.size
    return int(dist.get_world_size()) if dist.is_initialized() else 1


def device_for(model_device: torch.device) -> torch.device:
    """Returns the device on which the default group communicates."""
    return model_device if dist.is_initialized() and dist.get_backend() != "gloo" else torch.device("cpu")


def gather(value: T) -> list[T]:
    """Returns the values of all ranks."""
    if _substitute:
        return _substitute.gather(value)
    values = [value] * world_size()
    if len(values) > 1:
        dist.all_gather_object(values, value)
    return values


def from_first_rank(compute: Callable[[], T]) -> T:
    """Calls `compute` in rank 0, and returns its result in all ranks."""
    values: list[Any] = [compute() if rank() == 0 else None]
    if _substitute:
        values = _substitute.gather(values[0])
    elif world_size() > 1:
        dist.broadcast_object_list(values, 0)
    result: T = values[0]
    return result


class ByteExchange:
    """Gathers bytes from all ranks, usually in one collective. The result stays on the device until it is needed."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._capacity = 0
        self._count = 0

    def __call__(self, payload: bytes) -> torch.Tensor:
        """Returns one row per rank, for `unpack`. Waits for the device, so all earlier collectives have finished."""
        self._count += 1
        while True:
            data = HEADER.pack(self._count, len(payload)) + payload[: self._capacity].ljust(self._capacity)
            row = torch.frombuffer(bytearray(data), dtype=torch.uint8).to(self._device)
            rows = row.new_zeros(world_size(), len(data))
            if len(rows) > 1:
                dist.all_gather(list(rows), row)
            else:
                rows[0] = row
            headers = list(HEADER.iter_unpack(rows[:, : HEADER.size].cpu().numpy().tobytes()))
            if any(count != self._count for count, _ in headers):  # an aborted NCCL collective returns no error
                raise RuntimeError("a collective was aborted, or the ranks are not at the same training step")
            longest = max(length for _, length in headers)
            if longest <= self._capacity:
                return rows
            self._capacity = (longest // 4096 + 2) * 4096


def unpack(rows: torch.Tensor) -> list[bytes]:
    """Returns the payload of each rank."""
    packed = [row.tobytes() for row in rows.cpu().numpy()]
    return [row[HEADER.size : HEADER.size + HEADER.unpack_from(row)[1]] for row in packed]
