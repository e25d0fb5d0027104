"""Live state: the trained tensors are views of the keeper's memory, so a restart copies nothing.

The commit word of the first segment is twice the number of the last record, plus 1 while the tensors are being written.
A process that is killed during a write leaves an inconsistent state, which is never restored. Tensors that appear
later, such as optimizer state, get another segment. The keeper holds all segments of a state under one name.

GPU tensors are allocated with the GPU's virtual memory API (slurm_ft.native). The keeper holds the exported descriptor
and never opens the GPU. The commit word is then in GPU memory and is set in stream order, because only the work that
the GPU has finished counts. The host runs ahead, so it keeps the records of the last DEVICE_RING steps.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Mapping
from typing import Any

import torch

from slurm_ft import native
from slurm_ft.keeper.client import KeeperClient
from slurm_ft.keeper.memory_format import FORMAT, MORE, ON_DEVICE, PAGE, TENSORS
from slurm_ft.keeper.protocol import close_all
from slurm_ft.native import Library, NativeError
from slurm_ft.native.memory import DEFAULT_STREAM
from slurm_ft.train.recovery.candidate import LIVE, Candidate
from slurm_ft.train.single_replica.memory.mapping import Allocator, KeptMemory
from slurm_ft.train.single_replica.memory.snapshots import copy
from slurm_ft.train.single_replica.memory.store import RECORD_HEADROOM, StateStore, candidate_of
from slurm_ft.train.state.codec import dtype_of, encode
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.shards import local, wait_for_gpu
from slurm_ft.train.state.tensor_layout import Entry, MemoryLayout, plan
from slurm_ft.train.state.training_state import (
    BUFFER,
    ORIGINAL,
    TrainingState,
    on_gpu,
    set_storage,
    sharded,
    uses_storage,
)

RING = 2
DEVICE_RING = 8
WORD = 1 << 32

LibraryLoader = Callable[[], Library]
"""Loads the GPU's native library. Called only if the state has tensors on a GPU."""

MAX_INLINE_BYTES = 1024
"""When training on a GPU, host tensors of up to this many bytes are stored in the record."""
Tensors = Mapping[str, torch.Tensor]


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


class LiveStore(StateStore):
    """Keeps a training's tensors in live memory, and restores them after a restart."""

    _live: Live | None = None
    _registered = False
    _uses_gpu: bool | None = None
    _lockstep = False
    """Whether the host reads or writes kept tensors in each step, and so must not run ahead of the GPU."""

    def __init__(
        self, client: KeeperClient, name: str, sources: TrainingState, digest: str, reasons: list[str]
    ) -> None:
        super().__init__(client, name, LIVE, {"format": FORMAT, "digest": digest}, reasons)
        self.sources = sources

    def candidates(self) -> list[Candidate]:
        """Claims the previous process's state, and returns it if it is consistent. Its memory is reused either way."""
        descriptors = self.claim()
        if not descriptors:
            self.reasons.append("the keeper has no live state")
            return []
        try:
            self._live = Live.adopt(descriptors, native.load)
        except InvalidState as error:
            close_all(descriptors)
            self.reasons.append(f"live memory: {error}")
            return []
        self._registered = True
        try:
            record = self._live.record()
        except InvalidState as error:
            self.reasons.append(f"live memory: {error}")
            return []
        return [candidate_of(LIVE, record)]

    def restore(self, candidate: Candidate) -> dict[str, Any]:
        """Points the training's tensors at the kept memory, and returns the record."""
        assert self._live is not None
        record = self._live.record()
        own = self.sources.tensors()
        for entry in self._live.entries:
            if entry.name in record["absent"]:
                continue
            view = self._live.views[entry.name]
            if entry.name.startswith(BUFFER):
                copy(local(own[entry.name]).detach(), view)
            elif entry.name in own:
                _move(own[entry.name], self._live, entry.name, copy=False)
            else:
                self.sources.add_optimizer_tensor(entry, view)
        for name, value in record["carried"].items():
            if name in own:
                copy(local(own[name]).detach(), value)
            else:
                self.sources.add_optimizer_tensor(Entry(name, "", (), (), 0, False), value)
        self.sources.storage_replaced()
        self._split_and_set_lockstep(self.sources.tensors())  # decides `_lockstep` before the first write
        return record

    def move_to_keeper(self) -> None:
        """Moves the tensors into the keeper's memory. Call it before the first forward pass, which may cache their
        addresses."""
        tensors, inline = self._split_and_set_lockstep(self.sources.tensors())
        record_bytes = len(encode(self.sources.record())) + sum(200 + 2 * tensor.nbytes for tensor in inline.values())
        self._ensure_resident(tensors, record_bytes)

    def begin(self) -> None:
        """Marks the tensors as being written."""
        if self._live is not None:
            self._live.begin()
            if self._lockstep:
                wait_for_gpu()

    def commit(self, tensors: Tensors, record: dict[str, Any]) -> None:
        """Stores the record and the buffers, and marks the tensors as consistent."""
        tensors, inline = self._split_and_set_lockstep(tensors)
        if self._lockstep:
            self.begin()
        # Reused memory may hold tensors of an earlier process that this one has not created yet.
        absent = sorted(self._live.views.keys() - tensors.keys()) if self._live is not None else []
        small = {"carried": {name: local(tensor) for name, tensor in inline.items()}, "absent": absent}
        data = encode(record | small)
        live = self._ensure_resident(tensors, len(data))
        for name, tensor in tensors.items():
            if name.startswith(BUFFER):
                copy(live.views[name], local(tensor))
        live.commit(data)

    def close(self) -> None:
        """Closes the descriptors. The tensors stay valid."""
        if self._live is not None:
            self._live.close()
            self._live = None

    def _split_and_set_lockstep(self, tensors: Tensors) -> tuple[Tensors, Tensors]:
        """Returns the tensors for live memory and the tensors for the record, and updates `_lockstep`.

        The host runs ahead of a GPU, so small host tensors need one copy per step and go into the record. DiLoCo's
        weights of the last sync step change in stream order, like GPU tensors. Any other host tensor needs `_lockstep`.
        """
        if self._uses_gpu is None:
            self._uses_gpu = any(on_gpu(tensor) for tensor in tensors.values())
        if not self._uses_gpu:
            self._lockstep = torch.cuda.is_initialized()  # the state may be offloaded to pinned memory
            return tensors, {}
        on_host = {name: t for name, t in tensors.items() if not on_gpu(t) and not name.startswith(ORIGINAL)}
        inline = {
            name: tensor
            for name, tensor in on_host.items()
            if local(tensor).nbytes <= MAX_INLINE_BYTES and not name.startswith(BUFFER)
        }
        self._lockstep = any(name not in inline or local(tensor).is_pinned() for name, tensor in on_host.items())
        return {name: tensor for name, tensor in tensors.items() if name not in inline}, inline

    def _ensure_resident(self, tensors: Tensors, record_bytes: int) -> Live:
        """Moves any remaining tensors into live memory and registers it with the keeper. Leaves it marked as being
        written."""
        if self._live is None or not self._live.memories[0].fits(record_bytes):
            old = self._live
            self._live = self._drop_and_allocate(tensors, record_bytes)
            self._registered = False
            if old is not None:
                old.close()  # its tensors keep the mapping alive until they have moved
        live = self._live
        live.begin()
        new = {name: tensor for name, tensor in tensors.items() if name not in live.views}
        if new:
            self._grow(live, new)
            self._registered = False
        views = live.views
        outside = [n for n, t in tensors.items() if not n.startswith(BUFFER) and not uses_storage(t, views[n])]
        if outside:
            wait_for_gpu()
            for name in outside:
                _move(tensors[name], live, name, copy=True)
            self.sources.storage_replaced()
            for name in outside:
                if not uses_storage(tensors[name], views[name]):
                    raise InvalidState(
                        f"{name} cannot stay in the keeper's memory (FSDP pads it): use --keeper snapshot"
                    )
        if not self._registered:
            self.put(live.descriptors)
            self._registered = True
        return live

    def _drop_and_allocate(self, tensors: Tensors, record_bytes: int) -> Live:
        """Drops the keeper's entry, if there is live memory already, and allocates a segment for the host tensors."""
        if shared := overlapping(tensors):
            raise InvalidState(f"{shared[0]} and {shared[1]} share memory: use --keeper snapshot")
        if self._live is not None:
            self.drop()
        on_host = {name: tensor for name, tensor in tensors.items() if not on_gpu(tensor)}
        layout = plan({name: local(tensor) for name, tensor in on_host.items()}, sharded(on_host))
        return Live.create(self.client, layout, 2 * record_bytes + RECORD_HEADROOM, on_gpu=len(on_host) < len(tensors))

    def _grow(self, live: Live, new: Tensors) -> None:
        """Allocates memory for new tensors: one segment per device."""
        plain = {name: local(tensor) for name, tensor in new.items()}
        by_device: dict[int, dict[str, torch.Tensor]] = {}
        for name, tensor in plain.items():
            by_device.setdefault(tensor.get_device() if on_gpu(tensor) else -1, {})[name] = tensor
        for device, group in sorted(by_device.items()):
            shards = sharded(new) & group.keys()
            if device < 0:
                live.grow(self.client, group, shards)
            else:
                live.grow_on_device(self.client, native.load(), device, group, shards)


def _move(tensor: torch.Tensor, live: Live, name: str, copy: bool) -> None:
    """Makes `tensor` use its live memory. A pinned tensor stays pinned."""
    if local(tensor).is_pinned():
        live.pin(name)
    set_storage(tensor, live.views[name], copy)


def overlapping(tensors: Tensors) -> tuple[str, str] | None:
    """Returns the names of two tensors that share memory, or None. Moving them separately would break the sharing."""
    spans = []
    for name, tensor in tensors.items():
        own = local(tensor)
        if own.numel():
            last = sum((size - 1) * step for size, step in zip(own.shape, own.stride(), strict=True))
            spans.append((own.data_ptr(), own.data_ptr() + (last + 1) * own.element_size(), name))
    spans.sort()
    for (_, end, first), (begin, _, second) in itertools.pairwise(spans):
        if begin < end:
            return first, second
    return None
