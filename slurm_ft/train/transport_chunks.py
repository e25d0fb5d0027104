"""The bytes of a state's tensors in chunks, where they are.

What is in host memory is read and written in place. What is on a GPU passes through pinned host memory, a chunk of it
for each thread: while one connection sends, the next one's chunk is copied. The copies have streams of their own, which
wait for what was to be computed when the row was made, and for nothing that comes later.
"""

from __future__ import annotations

import ctypes
import math
import threading
from bisect import bisect_right
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch

CHUNK_BYTES = 4 << 20


class Place(NamedTuple):
    """Where a tensor is. `kind` is as in slurm_ft/native/fabric.py."""

    address: int
    bytes: int
    kind: str
    device: int


def on_gpu(tensor: torch.Tensor) -> bool:
    """Of either maker: torch calls both `cuda`."""
    return bool(tensor.device.type == "cuda")


def byte_view(tensor: torch.Tensor) -> memoryview:
    """The memory of a contiguous CPU tensor, to read and to write. Valid as long as the tensor is."""
    size = tensor.numel() * tensor.element_size()
    if size == 0:
        return memoryview(b"")
    return memoryview((ctypes.c_char * size).from_address(tensor.data_ptr())).cast("B")


def _place(tensor: torch.Tensor) -> Place:
    kind = ("rocm" if torch.version.hip else "cuda") if on_gpu(tensor) else "cpu"
    return Place(tensor.data_ptr(), tensor.nbytes, kind, tensor.device.index or 0)


class _Stage:
    """Host memory of one thread for one chunk, and its way to the GPUs. `ready` are marks in their streams."""

    def __init__(self, size: int, ready: dict[torch.device, Any]) -> None:
        self.bytes = torch.empty(size, dtype=torch.uint8, pin_memory=bool(ready))
        self.view = byte_view(self.bytes)
        self._streams = {device: torch.cuda.Stream(device) for device in ready}
        for device, event in ready.items():
            self._streams[device].wait_event(event)

    def copy(self, pairs: list[tuple[torch.Tensor, torch.Tensor]]) -> None:
        """Each second one into the first; all are there when it returns."""
        for target, source in pairs:
            stream = self._streams.get(target.device) or self._streams.get(source.device)
            with torch.cuda.stream(stream):
                target.copy_(source, non_blocking=True)
        for stream in self._streams.values():
            stream.synchronize()


class ChunkRow:
    """The bytes of some tensors one after another, cut into chunks. Holds the tensors, which are contiguous."""

    def __init__(self, tensors: list[torch.Tensor], chunk_bytes: int = CHUNK_BYTES) -> None:
        self._tensors = [tensor for tensor in tensors if tensor.nbytes]
        self.memory = [_place(tensor) for tensor in self._tensors]
        self._views = [None if on_gpu(tensor) else byte_view(tensor) for tensor in self._tensors]
        devices = {tensor.device for tensor in self._tensors if tensor.device.type != "cpu"}
        self._ready = {device: torch.cuda.default_stream(device).record_event() for device in devices}
        self.on_gpu = None in self._views
        """Is any of them on a GPU?"""
        self._mine = threading.local()
        self._starts = [0]
        for place in self.memory:
            self._starts.append(self._starts[-1] + place.bytes)
        self.bytes = self._starts[-1]
        self.chunk_bytes = chunk_bytes
        self.chunks = math.ceil(self.bytes / chunk_bytes)

    def pieces(self, chunk: int) -> list[memoryview]:
        """The bytes of one chunk, in order; those of a GPU are a copy, until this thread's next call. Raises IndexError
        for a chunk that there is not."""
        views, staged = self._parts(chunk)
        if staged:
            self._stage.copy(staged)
        return views

    def room(self, chunk: int) -> list[memoryview]:
        """Where to receive one chunk; `settle` has to follow."""
        return self._parts(chunk)[0]

    def settle(self, chunk: int) -> None:
        """What was received in its `room` goes to where it belongs."""
        if staged := self._parts(chunk)[1]:
            self._stage.copy([(there, here) for here, there in staged])

    @property
    def _stage(self) -> _Stage:
        if not hasattr(self._mine, "stage"):
            self._mine.stage = _Stage(min(self.chunk_bytes, self.bytes), self._ready)
        stage: _Stage = self._mine.stage
        return stage

    def _parts(self, chunk: int) -> tuple[list[memoryview], list[tuple[torch.Tensor, torch.Tensor]]]:
        """One chunk in host memory; and what of that stands for a GPU's memory, each with the place there."""
        views, staged, used = [], [], 0
        for place, start, size in self.extents(chunk):
            view = self._views[place]
            if view is None:
                tensor = self._tensors[place]
                # Not reshape: a tensor of one element is contiguous with any stride, and would keep it.
                there = tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8)[start : start + size]
                staged.append((self._stage.bytes[used : used + size], there))
                view, start, used = self._stage.view, used, used + size
            views.append(view[start : start + size])
        return views, staged

    def extents(self, chunk: int) -> list[tuple[int, int, int]]:
        """One chunk as places in `memory`: which, from which byte, how many."""
        if not 0 <= chunk < self.chunks:
            raise IndexError(f"there is no chunk {chunk} in {self.chunks}")
        first, last = chunk * self.chunk_bytes, min((chunk + 1) * self.chunk_bytes, self.bytes)
        return list(self._between(first, last))

    def _between(self, first: int, last: int) -> Iterator[tuple[int, int, int]]:
        place = bisect_right(self._starts, first) - 1
        while first < last:
            size = min(last, self._starts[place + 1]) - first
            yield place, first - self._starts[place], size
            first += size
            place += 1
