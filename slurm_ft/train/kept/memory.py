"""A piece of held memory on the host: a memfd that the keeper has made, mapped here, with tensors as views of it.
slurm_ft/keeper/memory_format.py says where its parts are.

A process that is killed has done a prefix of its stores, and all of a prefix is seen by who maps the memory later: so
what is written before the commit word is there when the commit word is. (That is no promise against a loss of power,
and none is needed: the memory would be gone too.)

A record is JSON with tags for what JSON has not: numbers, texts, lists, tuples, dicts, bytes and tensors come back bit
for bit, and nothing in it can run code when it is read. A layout (names, types, shapes, offsets) is written into the
memory that it describes, and its digest tells at a look whether a restarted rank has the same model.
"""

from __future__ import annotations

import base64
import ctypes
import hashlib
import json
import math
import mmap
import os
import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import torch

from slurm_ft.keeper.memory_format import (
    COMMIT_AT,
    COPY_SECONDS,
    COPY_SECONDS_AT,
    FORMAT,
    HEADER,
    MAGIC,
    ON_DEVICE,
    PAGE,
    RECORD,
    Parts,
    round_up,
)

TAG = "~"


class Unkeepable(ValueError):
    """A value that a record cannot hold; the words say which."""


def encode(value: Any) -> bytes:
    """Raises Unkeepable for a value of another kind."""
    return json.dumps(_plain(value, "the state"), separators=(",", ":")).encode()


def decode(data: bytes) -> Any:
    """Raises ValueError for damaged data."""
    return _rich(json.loads(data))


def _plain(value: Any, place: str) -> Any:
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, list):
        return [_plain(item, place) for item in value]
    if isinstance(value, tuple):
        return {TAG: "tuple", "v": [_plain(item, place) for item in value]}
    if isinstance(value, dict):
        if all(isinstance(key, str) for key in value) and TAG not in value:
            return {key: _plain(item, f"{place}[{key!r}]") for key, item in value.items()}
        pairs = [[_plain(key, place), _plain(item, f"{place}[{key!r}]")] for key, item in value.items()]
        return {TAG: "dict", "v": pairs}
    if isinstance(value, bytes | bytearray | memoryview):
        return {TAG: "bytes", "v": base64.b64encode(value).decode()}
    if isinstance(value, torch.Tensor):
        flat = value.detach().cpu().contiguous()
        raw = flat.as_strided((flat.numel(),), (1,)).view(torch.uint8).numpy().tobytes() if flat.numel() else b""
        name = str(flat.dtype).removeprefix("torch.")
        return {TAG: "tensor", "d": name, "s": list(flat.shape), "v": base64.b64encode(raw).decode()}
    if hasattr(value, "item") and hasattr(value, "dtype"):  # a number of numpy's
        return _plain(value.item(), place)
    raise Unkeepable(f"{place} holds a {type(value).__name__}, which cannot be kept")


def _rich(value: Any) -> Any:
    if isinstance(value, list):
        return [_rich(item) for item in value]
    if not isinstance(value, dict):
        return value
    kind = value.get(TAG)
    if kind is None:
        return {key: _rich(item) for key, item in value.items()}
    if kind == "tuple":
        return tuple(_rich(item) for item in value["v"])
    if kind == "dict":
        return {_rich(key): _rich(item) for key, item in value["v"]}
    raw = base64.b64decode(value["v"])
    if kind == "bytes":
        return raw
    if kind != "tensor":
        raise ValueError(f"the tag {kind!r} is unknown")
    dtype = dtype_of(value["d"])
    if not raw:
        return torch.empty(value["s"], dtype=dtype)
    return torch.frombuffer(bytearray(raw), dtype=dtype).reshape(value["s"])


def dtype_of(name: str) -> torch.dtype:
    """`float32` as torch's. Raises ValueError."""
    dtype = getattr(torch, name, None)
    if not isinstance(dtype, torch.dtype):
        raise ValueError(f"torch has no type {name!r}")
    return dtype


ALIGNMENT = 64
"""Bytes: a cache line, and more than any type or vector instruction needs."""


class Entry(NamedTuple):
    """One tensor. `offset` counts from where the tensors begin; `sharded` says that it is a DTensor's own shard."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int
    sharded: bool

    @property
    def numel(self) -> int:
        return math.prod(self.shape)

    @property
    def size(self) -> int:
        return self.numel * int(dtype_of(self.dtype).itemsize)

    @property
    def form(self) -> tuple[str, str, tuple[int, ...]]:
        return self.name, self.dtype, self.shape


class MemoryLayout(NamedTuple):
    """The tensors of one memory, in their order."""

    entries: tuple[Entry, ...]

    @property
    def size(self) -> int:
        return round_up(max((entry.offset + entry.size for entry in self.entries), default=0), PAGE)

    def to_bytes(self) -> bytes:
        return json.dumps([list(entry) for entry in self.entries], separators=(",", ":")).encode()

    @staticmethod
    def from_bytes(data: bytes, room: int) -> MemoryLayout:
        """Raises ValueError for a layout that is damaged or does not lie within `room` bytes."""
        try:
            entries = tuple(
                Entry(str(n), str(d), tuple(map(int, s)), tuple(map(int, t)), int(o), bool(x))
                for n, d, s, t, o, x in json.loads(data)
            )
        except (ValueError, TypeError) as error:
            raise ValueError(f"the layout is damaged: {error}") from None
        for entry in entries:
            if entry.offset < 0 or entry.offset % ALIGNMENT or min((*entry.shape, *entry.stride), default=0) < 0:
                raise ValueError(f"the layout is damaged at {entry.name}")
            if entry.offset + entry.size > room or entry.stride != dense_stride(entry.shape, entry.stride):
                raise ValueError(f"the layout is damaged at {entry.name}")
        return MemoryLayout(entries)


def plan(tensors: Mapping[str, torch.Tensor], sharded: Iterable[str] = ()) -> MemoryLayout:
    """A place for each tensor, one after the other."""
    shards, entries, offset = set(sharded), [], 0
    for name, tensor in tensors.items():
        shape = tuple(tensor.shape)
        stride = dense_stride(shape, tuple(tensor.stride()))
        entry = Entry(name, str(tensor.dtype).removeprefix("torch."), shape, stride, offset, name in shards)
        entries.append(entry)
        offset = round_up(offset + entry.size, ALIGNMENT)
    return MemoryLayout(tuple(entries))


def digest(forms: Iterable[tuple[str, str, Sequence[int]]], also: str = "") -> str:
    """What two states must have in common for one to be put in the other's place."""
    text = json.dumps([[also], *([name, dtype, list(shape)] for name, dtype, shape in forms)])
    return hashlib.sha256(text.encode()).hexdigest()[:24]


def dense_stride(shape: Sequence[int], stride: Sequence[int]) -> tuple[int, ...]:
    """The strides, if the elements lie without gaps or overlaps in some order of the dimensions; those of a plain
    row-major tensor otherwise."""
    expected = 1
    for size, step in sorted(zip(shape, stride, strict=True), key=lambda pair: (pair[1], pair[0])):
        if size != 1:
            if step != expected:
                return _row_major(shape)
            expected *= size
    return tuple(stride) if expected == math.prod(shape) else _row_major(shape)


def _row_major(shape: Sequence[int]) -> tuple[int, ...]:
    steps, step = [], 1
    for size in reversed(shape):
        steps.append(step)
        step *= max(size, 1)
    return tuple(reversed(steps))


class Damaged(ValueError):
    """The memory is not what it should be; the words say how."""


class Maker(Protocol):
    """Whoever makes memory: the keeper's client."""

    def make(self, size: int) -> int:
        """A descriptor of new memory."""
        ...


class KeptMemory:
    """One memory, mapped. `kind` is TENSORS, COPIES, MORE (tensors that a live state got later) or ON_DEVICE (the
    layout of what is in a GPU's memory; the capacity of its missing ring is the number of the GPU)."""

    def __init__(self, descriptor: int, kind: int, parts: Parts, layout: MemoryLayout, mapped: mmap.mmap) -> None:
        self.descriptor, self.kind, self.parts, self.layout = descriptor, kind, parts, layout
        self._map = mapped
        self._word = ctypes.c_uint64.from_buffer(mapped, COMMIT_AT)

    @classmethod
    def create(
        cls, maker: Maker, kind: int, layout: MemoryLayout, capacity: int = 0, ring: int = 0, slots: int = 1
    ) -> KeptMemory:
        """Have new memory made, and write its header. Raises what the maker raises."""
        text = layout.to_bytes()
        parts = Parts.of(text, capacity, ring)
        size = parts.data + slots * max(layout.size, PAGE)
        descriptor = maker.make(size)
        mapped = mmap.mmap(descriptor, size, flags=mmap.MAP_SHARED | mmap.MAP_POPULATE)
        mapped[parts.layout_at : parts.layout_at + len(text)] = text
        HEADER.pack_into(mapped, 0, MAGIC, FORMAT, kind, *parts)
        return cls(descriptor, kind, parts, layout, mapped)

    @classmethod
    def adopt(cls, descriptor: int, *kinds: int) -> KeptMemory:
        """Map what another process has made. The descriptor is this object's from now on.

        Raises Damaged; the descriptor stays the caller's then.
        """
        size = os.fstat(descriptor).st_size
        if size < 2 * PAGE:
            raise Damaged(f"the memory has only {size} bytes")
        mapped = mmap.mmap(descriptor, size)
        magic, form, found, *rest = HEADER.unpack_from(mapped, 0)
        parts = Parts(*rest)
        if magic != MAGIC or form != FORMAT or found not in kinds:
            raise Damaged("the memory is of another kind or of another version of slurm-ft")
        ends = (parts.records + parts.capacity * parts.ring, parts.layout_at + parts.layout_bytes, parts.data)
        if max(ends) > size:
            raise Damaged("the header is damaged")
        text = mapped[parts.layout_at : parts.layout_at + parts.layout_bytes]
        try:
            layout = MemoryLayout.from_bytes(text, 1 << 62 if found == ON_DEVICE else size - parts.data)
        except ValueError as error:
            raise Damaged(str(error)) from None
        return cls(descriptor, found, parts, layout, mapped)

    @property
    def size(self) -> int:
        return len(self._map)

    @property
    def slot_bytes(self) -> int:
        return max(self.layout.size, PAGE)

    @property
    def word(self) -> int:
        return int(self._word.value)

    @word.setter
    def word(self, value: int) -> None:
        self._word.value = value  # one store of 8 bytes, aligned

    @property
    def away(self) -> float:
        """Seconds that the last copy to a neighbour took; 0 when there was none."""
        return float(COPY_SECONDS.unpack_from(self._map, COPY_SECONDS_AT)[0])

    def fits(self, size: int) -> bool:
        """Is there room for a record of so many bytes?"""
        return RECORD.size + size <= self.parts.capacity

    def write_record(self, number: int, data: bytes) -> None:
        """Into its place in the ring. The number is written last: a record with its number is whole."""
        at = self.parts.record_at(number)
        self.forget_record(number)
        begin = at + RECORD.size
        self._map[begin : begin + len(data)] = data
        RECORD.pack_into(self._map, at, 0, len(data), zlib.crc32(data), 0)
        ctypes.c_uint64.from_buffer(self._map, at).value = number

    def forget_record(self, number: int) -> None:
        """What is in this number's place is no longer valid."""
        ctypes.c_uint64.from_buffer(self._map, self.parts.record_at(number)).value = 0

    def read_record(self, number: int) -> Any:
        """Raises Damaged when the record is not there or not whole."""
        at = self.parts.record_at(number)
        found, size, checksum, _ = RECORD.unpack_from(self._map, at)
        if found != number or number == 0 or RECORD.size + size > self.parts.capacity:
            raise Damaged(f"record {number} is not there")
        data = self._map[at + RECORD.size : at + RECORD.size + size]
        if zlib.crc32(data) != checksum:
            raise Damaged(f"record {number} is damaged")
        try:
            return decode(data)
        except ValueError as error:
            raise Damaged(f"record {number} is damaged: {error}") from None

    def view(self, entry: Entry, slot: int = 0) -> torch.Tensor:
        """A tensor that is this part of the memory. It keeps the mapping alive, and has a storage of its own, so
        that who saves or sends it takes no more than it."""
        dtype = dtype_of(entry.dtype)
        if not entry.numel:
            return torch.empty(entry.shape, dtype=dtype)
        begin = self.parts.data + slot * self.slot_bytes + entry.offset
        flat = torch.frombuffer(self._map, dtype=dtype, count=entry.numel, offset=begin)
        return flat.as_strided(entry.shape, entry.stride)

    def slot(self, slot: int) -> memoryview:
        begin = self.parts.data + slot * self.slot_bytes
        return memoryview(self._map)[begin : begin + self.slot_bytes]

    def close(self) -> None:
        """Let go of the descriptor. The mapping lives as long as a view of it."""
        if self.descriptor >= 0:
            os.close(self.descriptor)
            self.descriptor = -1
