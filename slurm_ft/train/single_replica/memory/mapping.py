"""Maps a memfd from the keeper, and exposes its contents as tensors. slurm_ft/keeper/memory_format.py defines the
format.

A killed process has executed a prefix of its stores, and a process that maps the memory later sees all of them. So if
the commit word is set, everything written before it is there. Power loss does not matter, since it erases the memory
too.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import zlib
from typing import Any, Protocol

import torch

from slurm_ft.keeper.memory_format import (
    COMMIT_AT,
    COPIES,
    FORMAT,
    HEADER,
    MAGIC,
    ON_DEVICE,
    PAGE,
    RECORD,
    Parts,
)
from slurm_ft.train.state.codec import decode, dtype_of
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.pinning import pin
from slurm_ft.train.state.tensor_layout import Entry, MemoryLayout


class Allocator(Protocol):
    """Allocates shared memory. The keeper's client implements this."""

    def allocate(self, size: int, is_snapshot: bool = False) -> int:
        """Returns the file descriptor of `size` new bytes."""
        ...


class KeptMemory:
    """A mapped memory segment.

    Its `kind` says what it holds: live tensors, snapshots, live tensors that were added later, or the layout of tensors
    in GPU memory. The last kind has no records, and stores the GPU's index as their capacity.
    """

    def __init__(self, descriptor: int, kind: int, parts: Parts, layout: MemoryLayout, mapped: mmap.mmap) -> None:
        self.descriptor = descriptor
        self.kind = kind
        self.parts = parts
        self.layout = layout
        self.names = {entry.name for entry in layout.entries}
        self._map = mapped
        self._pinned = False
        self._word = ctypes.c_uint64.from_buffer(mapped, COMMIT_AT)

    @classmethod
    def create(
        cls, allocator: Allocator, kind: int, layout: MemoryLayout, capacity: int = 0, ring: int = 0
    ) -> KeptMemory:
        """Allocates a segment and writes its header. The allocator's errors propagate."""
        text = layout.to_bytes()
        parts = Parts.of(text, capacity, ring)
        size = parts.data + (0 if kind == ON_DEVICE else layout.bank_bytes)
        descriptor = allocator.allocate(size, kind == COPIES)
        mapped = mmap.mmap(descriptor, size, flags=mmap.MAP_SHARED | mmap.MAP_POPULATE)
        mapped[parts.layout_at : parts.layout_at + len(text)] = text
        HEADER.pack_into(mapped, 0, MAGIC, FORMAT, kind, *parts)
        return cls(descriptor, kind, parts, layout, mapped)

    @classmethod
    def of_file(cls, descriptor: int) -> KeptMemory:
        """Maps a stored snapshot, which stays unchanged. The caller keeps the descriptor. Raises InvalidState."""
        memory = cls.adopt(descriptor, COPIES, access=mmap.ACCESS_COPY)
        memory.descriptor = -1
        return memory

    @classmethod
    def adopt(cls, descriptor: int, *kinds: int, access: int = mmap.ACCESS_WRITE) -> KeptMemory:
        """Maps a segment that another process has created, and takes ownership of the descriptor.

        Raises InvalidState if the segment is unusable. The caller then still owns the descriptor.
        """
        size = os.fstat(descriptor).st_size
        if size < 2 * PAGE:
            raise InvalidState(f"the memory has only {size} bytes")
        mapped = mmap.mmap(descriptor, size, access=access)
        magic, version, kind, *rest = HEADER.unpack_from(mapped, 0)
        parts = Parts(*rest)
        if magic != MAGIC or version != FORMAT or kind not in kinds:
            raise InvalidState("the memory segment has another kind or comes from another version of slurm-ft")
        ends = (parts.records + parts.capacity * parts.ring, parts.layout_at + parts.layout_bytes, parts.data)
        if max(ends) > size:
            raise InvalidState("the header is corrupt")
        text = mapped[parts.layout_at : parts.layout_at + parts.layout_bytes]
        try:
            layout = MemoryLayout.from_bytes(text, 1 << 62 if kind == ON_DEVICE else size - parts.data)
        except ValueError as error:
            raise InvalidState(str(error)) from None
        return cls(descriptor, kind, parts, layout, mapped)

    @property
    def size(self) -> int:
        return len(self._map)

    @property
    def word(self) -> int:
        return int(self._word.value)

    @word.setter
    def word(self, value: int) -> None:
        self._word.value = value  # atomic: one aligned 8-byte store

    def fits(self, size: int) -> bool:
        """Returns whether a record of `size` bytes fits."""
        return RECORD.size + size <= self.parts.capacity

    def write_record(self, number: int, data: bytes) -> None:
        """Writes a record to its place in the ring. The number is written last and marks the record as complete."""
        offset = self.parts.record_at(number)
        self.invalidate_record(number)
        begin = offset + RECORD.size
        self._map[begin : begin + len(data)] = data
        RECORD.pack_into(self._map, offset, 0, len(data), zlib.crc32(data), 0)
        ctypes.c_uint64.from_buffer(self._map, offset).value = number

    def invalidate_record(self, number: int) -> None:
        """Invalidates the place in the ring that record `number` uses."""
        ctypes.c_uint64.from_buffer(self._map, self.parts.record_at(number)).value = 0

    def read_record(self, number: int) -> Any:
        """Returns a record. Raises InvalidState if it is missing or corrupt."""
        offset = self.parts.record_at(number)
        stored_number, size, checksum, _ = RECORD.unpack_from(self._map, offset)
        if stored_number != number or number == 0 or RECORD.size + size > self.parts.capacity:
            raise InvalidState(f"record {number} is missing")
        data = self._map[offset + RECORD.size : offset + RECORD.size + size]
        if zlib.crc32(data) != checksum:
            raise InvalidState(f"record {number} is corrupt")
        try:
            return decode(data)
        except ValueError as error:
            raise InvalidState(f"record {number} is corrupt: {error}") from None

    def view(self, entry: Entry) -> torch.Tensor:
        """Returns a tensor backed by this segment, which keeps the mapping alive.

        It has its own storage object, so saving or sending it does not include the rest of the segment.
        """
        dtype = dtype_of(entry.dtype)
        if not entry.numel:
            return torch.empty(entry.shape, dtype=dtype)
        begin = self.parts.data + entry.offset
        flat = torch.frombuffer(self._map, dtype=dtype, count=entry.numel, offset=begin)
        return flat.as_strided(entry.shape, entry.stride)

    def pin(self) -> None:
        """Pins the segment for as long as this object exists."""
        if not self._pinned:
            self._pinned = True
            pin(self._map, self)

    def tensor_bytes(self) -> memoryview:
        return memoryview(self._map)[self.parts.data :]

    def close(self) -> None:
        """Closes the descriptor. The mapping stays valid while tensors refer to it."""
        if self.descriptor >= 0:
            os.close(self.descriptor)
            self.descriptor = -1
