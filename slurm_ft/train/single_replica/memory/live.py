"""Live state: the trained tensors are views of the keeper's memory, so a restart copies nothing.

The commit word of the first segment is twice the number of the last record, plus 1 while the tensors are being written.
A process that is killed during a write leaves an inconsistent state, which is never restored. Tensors that appear
later, such as optimizer state, get another segment. The keeper holds all segments of a state under one name.

GPU tensors are allocated with the GPU's virtual memory API (slurm_ft.native). The keeper holds the exported descriptor
and never opens the GPU. The commit word is then in GPU memory and is set in stream order, because only the work that
the GPU has finished counts. The host runs ahead, so it keeps the records of the last DEVICE_RING steps.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from typing import Any

import torch

from slurm_ft import native
from slurm_ft.keeper.memory_format import MORE, ON_DEVICE, PAGE, TENSORS
from slurm_ft.native import Library, NativeError
from slurm_ft.native.memory import DEFAULT_STREAM
from slurm_ft.train.single_replica.memory.mapping import Allocator, KeptMemory
from slurm_ft.train.state.codec import dtype_of, encode
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.tensor_layout import Entry, MemoryLayout, plan

RING = 2
DEVICE_RING = 8
WORD = 1 << 32

LibraryLoader = Callable[[], Library]
"""Loads the GPU's native library. Called only if the state has tensors on a GPU."""


class DeviceMemory:
    """A GPU allocation: one page for the commit word, followed by the tensors."""

    def __init__(self, memory: native.Memory, layout: MemoryLayout) -> None:
        self.memory = memory
        self.layout = layout

    @classmethod
    def create(cls, library: Library, layout: MemoryLayout, device: int) -> DeviceMemory:
        """Allocates GPU memory, marked as being written. Raises NativeError if the GPU is out of memory."""
        allocation = cls(native.Memory.create(library, PAGE + max(layout.size, PAGE), device), layout)
        allocation.set_word(1, _stream(allocation))
        return allocation

    @classmethod
    def adopt(cls, library: Library, descriptor: int, layout: MemoryLayout, device: int) -> DeviceMemory:
        """Maps another process's allocation. The caller keeps the descriptor. Raises NativeError."""
        return cls(native.Memory.adopt(library, descriptor, PAGE + max(layout.size, PAGE), device), layout)

    def set_word(self, value: int, stream: int) -> None:
        """Sets the commit word after all work that is queued in `stream`."""
        self.memory.flag(value % WORD, 0, stream)

    @property
    def word(self) -> int:
        return int.from_bytes(self.memory.read(4), "little")

    def view(self, entry: Entry) -> torch.Tensor:
        """Returns a tensor backed by this allocation, which keeps it alive."""
        on_host = self.memory.library.platform == "host"
        device = "cpu" if on_host else f"cuda:{self.memory.device}"  # torch calls ROCm's devices "cuda" too
        dtype = dtype_of(entry.dtype)
        if not entry.numel:
            return torch.empty(entry.shape, dtype=dtype, device=device)
        flat: torch.Tensor = self.memory.tensor(PAGE + entry.offset, entry.size)
        return flat.view(dtype).as_strided(entry.shape, entry.stride)


class Live:
    """The memory segments of one live state. The first one holds the records.

    `devices` has one GPU allocation per ON_DEVICE segment, in the same order. That segment holds its layout.
    """

    def __init__(self, memories: list[KeptMemory], devices: list[DeviceMemory], exported: list[int]) -> None:
        self.memories = memories
        self.devices = devices
        self._exported = exported
        self.views = {entry.name: m.view(entry) for m in memories if m.kind != ON_DEVICE for entry in m.layout.entries}
        self.views |= {entry.name: d.view(entry) for d in devices for entry in d.layout.entries}

    @classmethod
    def create(cls, allocator: Allocator, layout: MemoryLayout, capacity: int, on_gpu: bool = False) -> Live:
        """Allocates a state that is invalid until its first commit."""
        memory = KeptMemory.create(allocator, TENSORS, layout, capacity, DEVICE_RING if on_gpu else RING)
        memory.word = 1
        return cls([memory], [], [])

    @classmethod
    def adopt(cls, descriptors: list[int], library: LibraryLoader | None = None) -> Live:
        """Maps a kept state and takes ownership of the descriptors, unless it raises InvalidState."""
        if not descriptors:
            raise InvalidState("the keeper returned no memory")
        memories = [KeptMemory.adopt(descriptors[0], TENSORS)]
        devices = []
        exported = []
        rest = descriptors[1:]
        while rest:
            memories.append(KeptMemory.adopt(rest[0], MORE, ON_DEVICE))
            rest = rest[1:]
            if memories[-1].kind == ON_DEVICE:
                if not rest or library is None:
                    raise InvalidState("the memory of a GPU is missing")
                try:
                    number = memories[-1].parts.capacity
                    devices.append(DeviceMemory.adopt(library(), rest[0], memories[-1].layout, number))
                except NativeError as error:
                    raise InvalidState(f"the memory of the GPU cannot be mapped: {error}") from None
                exported.append(rest[0])
                rest = rest[1:]
        return cls(memories, devices, exported)

    @property
    def entries(self) -> list[Entry]:
        return [entry for memory in self.memories for entry in memory.layout.entries]

    @property
    def size(self) -> int:
        return sum(memory.size for memory in self.memories) + sum(d.memory.reserved for d in self.devices)

    @property
    def descriptors(self) -> list[int]:
        """All file descriptors, in the order that `adopt` expects."""
        descriptors = []
        exported = iter(self._exported)
        for memory in self.memories:
            descriptors.append(memory.descriptor)
            if memory.kind == ON_DEVICE:
                descriptors.append(next(exported))
        return descriptors

    @property
    def number(self) -> int:
        """The number of the record that matches the tensors. Raises InvalidState if a write was interrupted."""
        words = {self.memories[0].word} if not self.devices else {allocation.word for allocation in self.devices}
        word = max(words)
        if word & 1 or len(words) > 1:
            raise InvalidState("the previous process was killed during an optimizer step")
        return word >> 1

    def begin(self) -> None:
        """Marks the tensors as being written."""
        first = self.memories[0]
        first.word |= 1
        for allocation in self.devices:
            allocation.set_word(first.word, _stream(allocation))

    def commit(self, record: dict[str, Any] | bytes) -> bool:
        """Stores the record and marks the tensors as consistent. Returns False if the record does not fit."""
        first = self.memories[0]
        data = record if isinstance(record, bytes) else encode(record)
        if not first.fits(len(data)):
            return False
        number = (first.word >> 1) + 1
        first.write_record(number, data)
        first.word = number << 1
        for allocation in self.devices:
            allocation.set_word(first.word, _stream(allocation))
        return True

    def record(self) -> dict[str, Any]:
        """Returns the current record. Raises InvalidState if a write was interrupted or nothing was committed."""
        record: dict[str, Any] = self.memories[0].read_record(self.number)
        return record

    def pin(self, name: str) -> None:
        """Pins the host segment that holds the tensor `name`."""
        for memory in self.memories:
            if name in memory.names:
                memory.pin()

    def grow(self, allocator: Allocator, tensors: Mapping[str, torch.Tensor], sharded: set[str]) -> None:
        """Adds a host segment for new tensors."""
        memory = KeptMemory.create(allocator, MORE, plan(tensors, sharded))
        self.memories.append(memory)
        self.views |= {entry.name: memory.view(entry) for entry in memory.layout.entries}

    def grow_on_device(
        self, allocator: Allocator, library: Library, index: int, tensors: Mapping[str, torch.Tensor], sharded: set[str]
    ) -> None:
        """Adds an allocation on GPU `index` for new tensors. Raises NativeError if the GPU is out of memory."""
        layout = plan(tensors, sharded)
        torch.cuda.empty_cache()  # the driver cannot allocate what torch has cached
        allocation = DeviceMemory.create(library, layout, index)
        self.memories.append(KeptMemory.create(allocator, ON_DEVICE, layout, capacity=index))
        self.devices.append(allocation)
        self._exported.append(allocation.memory.export())
        self.views |= {entry.name: allocation.view(entry) for entry in layout.entries}

    def close(self) -> None:
        for memory in self.memories:
            memory.close()
        for descriptor in self._exported:
            os.close(descriptor)
        self._exported.clear()


def _stream(allocation: DeviceMemory) -> int:
    """Returns the current CUDA stream, or 0 with the host library."""
    if allocation.memory.library.platform == "host":
        return 0
    return int(torch.cuda.current_stream(allocation.memory.device).cuda_stream) or DEFAULT_STREAM
