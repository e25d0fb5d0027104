"""The live state: the very tensors that are trained are views of held memory, so a restart copies nothing.

The commit word of the first memory says what the tensors hold: twice the number of the last record, and 1 more while
they are being written. A process that is killed meanwhile has left a state of which nothing can be known: it is not
used. Tensors that come up later (an optimizer makes its state in its first step) get a further memory; all memories of
a state are held under one name and replaced together.

On a GPU the tensors are in its memory, allocated by its virtual memory API (slurm_ft.native); the keeper holds the
exported descriptor and opens no GPU itself. A word there takes the place of the commit word, set in the order of the
stream: what the GPU had done when the rank died is what counts, and the host runs ahead of it. So the host's records of
the last DEVICE_RING steps are kept. Unproven on hardware: it was run on the host library only.
"""

from __future__ import annotations

import ctypes
import itertools
import os
from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any

import torch

from slurm_ft import native
from slurm_ft.keeper.memory_format import MORE, ON_DEVICE, PAGE, TENSORS
from slurm_ft.keeper.protocol import close_all
from slurm_ft.native import Library, NativeError
from slurm_ft.train.kept.memory import (
    Damaged,
    Entry,
    KeptMemory,
    Maker,
    MemoryLayout,
    dtype_of,
    encode,
    plan,
)
from slurm_ft.train.kept.snapshots import copy
from slurm_ft.train.kept.state import (
    BUFFER,
    LIVE,
    ROOM,
    Candidate,
    KeptName,
    is_under,
    local,
    on_gpu,
    put_under,
    sharded,
)

RING, DEVICE_RING = 2, 8
WORD = 1 << 32

FindLibrary = Callable[[], Library]
"""Gives the native library of the GPU; asked only when there is something on a GPU."""


class DeviceMemory:
    """One allocation: a page with the word, then tensors."""

    def __init__(self, memory: native.Memory, layout: MemoryLayout) -> None:
        self.memory, self.layout = memory, layout

    @classmethod
    def create(cls, library: Library, layout: MemoryLayout, device: int) -> DeviceMemory:
        """Raises NativeError when the GPU has no room."""
        made = cls(native.Memory.create(library, PAGE + max(layout.size, PAGE), device), layout)
        made.mark(1, 0)
        return made

    @classmethod
    def adopt(cls, library: Library, descriptor: int, layout: MemoryLayout, device: int) -> DeviceMemory:
        """Map what another process has made; the descriptor stays the caller's. Raises NativeError."""
        return cls(native.Memory.adopt(library, descriptor, PAGE + max(layout.size, PAGE), device), layout)

    def mark(self, value: int, stream: int) -> None:
        """Set the word, behind everything that is in the stream."""
        self.memory.flag(value % WORD, 0, stream)

    @property
    def word(self) -> int:
        return int.from_bytes(self.memory.read(4), "little")

    def view(self, entry: Entry) -> torch.Tensor:
        """A tensor that is this part of the memory, and keeps it alive."""
        on_host = self.memory.library.platform == "host"
        device = "cpu" if on_host else f"cuda:{self.memory.device}"  # torch calls ROCm's devices "cuda" too
        dtype = dtype_of(entry.dtype)
        if not entry.numel:
            return torch.empty(entry.shape, dtype=dtype, device=device)
        address = self.memory.address + PAGE + entry.offset
        if on_host:
            raw: Any = (ctypes.c_ubyte * entry.size).from_address(address)
            raw.owner = self.memory
            flat = torch.frombuffer(raw, dtype=torch.uint8)
        else:
            about = {"shape": (entry.size,), "typestr": "|u1", "data": (address, False), "strides": None, "version": 3}
            span = SimpleNamespace(__cuda_array_interface__=about, owner=self.memory)
            flat = torch.as_tensor(span, device=device)
        return flat.view(dtype).as_strided(entry.shape, entry.stride)


class Live:
    """The memories of one live state, first the one with the records.

    `devices` are in the order of the ON_DEVICE memories, which hold the layouts of what is on the GPU.
    """

    def __init__(self, memories: list[KeptMemory], devices: list[DeviceMemory], exported: list[int]) -> None:
        self.memories, self.devices = memories, devices
        self._exported = exported
        self.views = {entry.name: m.view(entry) for m in memories if m.kind != ON_DEVICE for entry in m.layout.entries}
        self.views |= {entry.name: d.view(entry) for d in devices for entry in d.layout.entries}

    @classmethod
    def create(cls, maker: Maker, layout: MemoryLayout, capacity: int, on_gpu: bool = False) -> Live:
        """New memory, not valid yet."""
        memory = KeptMemory.create(maker, TENSORS, layout, capacity, DEVICE_RING if on_gpu else RING)
        memory.word = 1
        return cls([memory], [], [])

    @classmethod
    def adopt(cls, descriptors: list[int], library: FindLibrary | None = None) -> Live:
        """Map what was held. Takes the descriptors over. Raises Damaged; they stay the caller's then."""
        if not descriptors:
            raise Damaged("no memory is held")
        memories, devices, exported = [KeptMemory.adopt(descriptors[0], TENSORS)], [], []
        rest = descriptors[1:]
        while rest:
            memories.append(KeptMemory.adopt(rest[0], MORE, ON_DEVICE))
            rest = rest[1:]
            if memories[-1].kind == ON_DEVICE:
                if not rest or library is None:
                    raise Damaged("the memory of a GPU is missing")
                try:
                    number = memories[-1].parts.capacity
                    devices.append(DeviceMemory.adopt(library(), rest[0], memories[-1].layout, number))
                except NativeError as error:
                    raise Damaged(f"the memory of the GPU cannot be mapped: {error}") from None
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
        """In the order in which `adopt` takes them."""
        found, exported = [], iter(self._exported)
        for memory in self.memories:
            found.append(memory.descriptor)
            if memory.kind == ON_DEVICE:
                found.append(next(exported))
        return found

    @property
    def number(self) -> int:
        """Of the record that belongs to the tensors. Raises Damaged when a write was under way."""
        words = {self.memories[0].word} if not self.devices else {part.word for part in self.devices}
        word = max(words)
        if word & 1 or len(words) > 1:
            raise Damaged("its process was killed while an optimizer step was under way")
        return word >> 1

    def begin(self) -> None:
        """From now on the tensors are being written."""
        first = self.memories[0]
        first.word |= 1
        for part in self.devices:
            part.mark(first.word, _stream(part))

    def commit(self, record: dict[str, Any] | bytes) -> bool:
        """The tensors are whole again, and this is their record. False when the record does not fit."""
        first = self.memories[0]
        data = record if isinstance(record, bytes) else encode(record)
        if not first.fits(len(data)):
            return False
        number = (first.word >> 1) + 1
        first.write_record(number, data)
        first.word = number << 1
        for part in self.devices:
            part.mark(first.word, _stream(part))
        return True

    def record(self) -> dict[str, Any]:
        """The record of the state as it is. Raises Damaged when a write was under way, or never was finished."""
        found: dict[str, Any] = self.memories[0].read_record(self.number)
        return found

    def grow(self, maker: Maker, tensors: Mapping[str, torch.Tensor], sharded: set[str]) -> None:
        """Room for tensors that came up later."""
        memory = KeptMemory.create(maker, MORE, plan(tensors, sharded))
        self.memories.append(memory)
        self.views |= {entry.name: memory.view(entry) for entry in memory.layout.entries}

    def grow_on_device(
        self, maker: Maker, library: Library, index: int, tensors: Mapping[str, torch.Tensor], sharded: set[str]
    ) -> None:
        """Room on GPU `index` for tensors that are there. Raises NativeError when it has none."""
        layout = plan(tensors, sharded)
        part = DeviceMemory.create(library, layout, index)
        self.memories.append(KeptMemory.create(maker, ON_DEVICE, layout, capacity=index, slots=0))
        self.devices.append(part)
        self._exported.append(part.memory.export())
        self.views |= {entry.name: part.view(entry) for entry in layout.entries}

    def close(self) -> None:
        for memory in self.memories:
            memory.close()
        for descriptor in self._exported:
            os.close(descriptor)
        self._exported.clear()


def _stream(part: DeviceMemory) -> int:
    """The stream that the training uses now; 0 on the host."""
    if part.memory.library.platform == "host":
        return 0
    return int(torch.cuda.current_stream(part.memory.device).cuda_stream)


CARRIED = 1024
Tensors = Mapping[str, torch.Tensor]


class KeepLive(KeptName):
    """The holder of the live state."""

    _live: Live | None = None
    _held = False
    _uses_gpu: bool | None = None

    def find(self) -> list[Candidate]:
        """The state that the process before has left, if it is whole. Its memory is used again in any case."""
        descriptors = self.claim()
        if not descriptors:
            return []
        try:
            self._live = Live.adopt(descriptors, native.load)
        except Damaged as error:
            close_all(descriptors)
            self.why.append(f"live memory: {error}")
            return []
        self._held = True
        try:
            record = self._live.record()
        except Damaged as error:
            self.why.append(f"live memory: {error}")
            return []
        return [Candidate(LIVE, int(record["step"]), str(record["mark"]))]

    def take(self, offer: Candidate) -> dict[str, Any]:
        """Put the held memory under the tensors as it is; gives its record."""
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
                put_under(own[entry.name], view, copy=False)
            else:
                self.sources.make(entry, view)
        for name, value in record["carried"].items():
            if name in own:
                copy(local(own[name]).detach(), value)
            else:
                self.sources.make(Entry(name, "", (), (), 0, False), value)
        self.sources.moved()
        return record

    def move_in(self) -> None:
        """Put the tensors into held memory before the first forward pass: what remembers addresses sees no others."""
        tensors, carried = self._split(self.sources.tensors())
        room = len(encode(self.sources.record())) + sum(200 + 2 * tensor.nbytes for tensor in carried.values())
        self._arrange(tensors, room)

    def begin(self) -> None:
        """The tensors are being written from now on."""
        if self._live is not None:
            self._live.begin()

    def commit(self, tensors: Tensors, record: dict[str, Any]) -> None:
        """The tensors are whole, and this is their record."""
        tensors, carried = self._split(tensors)
        # Memory that is used again may hold what an earlier process had made and this one has not, or not yet.
        absent = sorted(self._live.views.keys() - tensors.keys()) if self._live is not None else []
        small = {"carried": {name: local(tensor) for name, tensor in carried.items()}, "absent": absent}
        data = encode(record | small)
        live = self._arrange(tensors, len(data))
        for name, tensor in tensors.items():
            if name.startswith(BUFFER):
                copy(live.views[name], local(tensor))
        live.commit(data)

    def close(self) -> None:
        """Let go of it. The tensors stay as they are."""
        if self._live is not None:
            self._live.close()
            self._live = None

    def _split(self, tensors: Tensors) -> tuple[Tensors, Tensors]:
        """(those that lie in held memory, those that go into the record). Of a training on a GPU, small tensors on
        the host are in the record: the host is ahead of the GPU, so they must be kept once for each step. Large
        ones (DiLoCo's parameters of the last synchronisation) change only when both wait for each other."""
        if self._uses_gpu is None:
            self._uses_gpu = any(on_gpu(tensor) for tensor in tensors.values())
        if not self._uses_gpu:
            return tensors, {}
        carried = {
            name: tensor
            for name, tensor in tensors.items()
            if not on_gpu(tensor) and local(tensor).nbytes <= CARRIED and not name.startswith(BUFFER)
        }
        return {name: tensor for name, tensor in tensors.items() if name not in carried}, carried

    def _arrange(self, tensors: Tensors, room: int) -> Live:
        """See to it that the tensors lie in held memory, and that it is held. Leaves it marked as being written."""
        if self._live is None or not self._live.memories[0].fits(room):
            old, self._live, self._held = self._live, self._new(tensors, room), False
            if old is not None:
                old.close()  # what lies in it stays until it has moved
        live = self._live
        live.begin()
        new = {name: tensor for name, tensor in tensors.items() if name not in live.views}
        if new:
            self._grow(live, new)
            self._held = False
        views = live.views
        away = [n for n, t in tensors.items() if not n.startswith(BUFFER) and not is_under(t, views[n])]
        for name in away:
            put_under(tensors[name], views[name], copy=True)
        if away:
            self.sources.moved()
            for name in away:
                if not is_under(tensors[name], views[name]):
                    raise Damaged(f"{name} does not stay in held memory (FSDP pads it): use --keeper snapshot")
        if not self._held:
            self.put(live.descriptors)
            self._held = True
        return live

    def _new(self, tensors: Tensors, room: int) -> Live:
        if shared := overlapping(tensors):
            raise Damaged(f"{shared[0]} and {shared[1]} share memory: use --keeper snapshot")
        if self._live is not None:
            self.drop()
        here = {name: tensor for name, tensor in tensors.items() if not on_gpu(tensor)}
        layout = plan({name: local(tensor) for name, tensor in here.items()}, sharded(here))
        return Live.create(self.client, layout, 2 * room + ROOM, on_gpu=len(here) < len(tensors))

    def _grow(self, live: Live, new: Tensors) -> None:
        """Room for more tensors: one memory on the host, and one on each GPU that has some."""
        plain = {name: local(tensor) for name, tensor in new.items()}
        places: dict[int, dict[str, torch.Tensor]] = {}
        for name, tensor in plain.items():
            places.setdefault(tensor.get_device() if on_gpu(tensor) else -1, {})[name] = tensor
        for place, there in sorted(places.items()):
            shards = sharded(new) & there.keys()
            if place < 0:
                live.grow(self.client, there, shards)
            else:
                live.grow_on_device(self.client, native.load(), place, there, shards)


def overlapping(tensors: Tensors) -> tuple[str, str] | None:
    """Two tensors that share memory: put into held memory one by one they would be torn apart."""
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
