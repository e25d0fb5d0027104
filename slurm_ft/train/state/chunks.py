"""Gives access to the bytes of a list of tensors in chunks of a fixed size.

Host memory is read and written in place. GPU memory passes through one pinned staging buffer per thread, so that one
connection copies while another sends. The copies use their own streams, so they do not wait for work that is queued
after the `ChunkedTensors` was created.
"""

from __future__ import annotations

import ctypes
import math
import threading
from bisect import bisect_right
from collections.abc import Iterator
from typing import NamedTuple

import torch

CHUNK_BYTES = 4 << 20
HUGE_PAGE = 2 << 20
MADV_HUGEPAGE = 14  # from <linux/mman.h>; some builds of Python lack it


class TensorMemory(NamedTuple):
    """The memory of a tensor. `kind` is `cpu`, `cuda` or `rocm`."""

    address: int
    bytes: int
    kind: str
    device: int


def on_gpu(tensor: torch.Tensor) -> bool:
    """Returns whether the tensor is on an NVIDIA or AMD GPU. torch calls both `cuda`."""
    return bool(tensor.device.type == "cuda")


def byte_view(tensor: torch.Tensor) -> memoryview:
    """Returns a writable view of a contiguous CPU tensor's bytes. It does not keep the tensor alive."""
    size = tensor.numel() * tensor.element_size()
    if size == 0:
        return memoryview(b"")
    return memoryview((ctypes.c_char * size).from_address(tensor.data_ptr())).cast("B")


def request_huge_pages(tensor: torch.Tensor) -> None:
    """Prepares a new CPU tensor that is about to be filled. Faults of small pages would take half of that time.

    Only huge pages that lie wholly inside the tensor are requested, so it takes no more memory. The kernel may refuse.
    """
    start = -(-tensor.data_ptr() // HUGE_PAGE) * HUGE_PAGE  # rounded up
    end = (tensor.data_ptr() + tensor.nbytes) // HUGE_PAGE * HUGE_PAGE
    if tensor.device.type == "cpu" and start < end:
        ctypes.CDLL(None).madvise(ctypes.c_void_p(start), ctypes.c_size_t(end - start), MADV_HUGEPAGE)


def _region(tensor: torch.Tensor) -> TensorMemory:
    kind = "cpu"
    if on_gpu(tensor):
        kind = "rocm" if torch.version.hip else "cuda"
    return TensorMemory(tensor.data_ptr(), tensor.nbytes, kind, tensor.device.index or 0)


class _Staging:
    """One thread's staging buffer and copy streams."""

    def __init__(self, size: int, devices: list[torch.device]) -> None:
        self.bytes = torch.empty(size, dtype=torch.uint8, pin_memory=bool(devices))
        self.view = byte_view(self.bytes)
        self._streams = {device: torch.cuda.Stream(device) for device in devices}

    def copy(self, pairs: list[tuple[torch.Tensor, torch.Tensor]]) -> None:
        """Copies each (target, source) pair, and waits for the copies."""
        for target, source in pairs:
            stream = self._streams.get(target.device) or self._streams.get(source.device)
            with torch.cuda.stream(stream):
                target.copy_(source, non_blocking=True)
        for stream in self._streams.values():
            stream.synchronize()


class ChunkedTensors:
    """The concatenated bytes of contiguous tensors, divided into chunks. Keeps the tensors alive."""

    def __init__(self, tensors: list[torch.Tensor], chunk_bytes: int = CHUNK_BYTES) -> None:
        self._tensors = [tensor for tensor in tensors if tensor.nbytes]
        self.memory = [_region(tensor) for tensor in self._tensors]
        self._views = [None if on_gpu(tensor) else byte_view(tensor) for tensor in self._tensors]
        self._devices = list({tensor.device for tensor in self._tensors if tensor.device.type != "cpu"})
        # Sockets and network cards ignore streams. A GPU may also still be writing to pinned host tensors.
        for device in self._devices:
            torch.cuda.synchronize(device)
        if not self._devices and any(tensor.is_pinned() for tensor in self._tensors):
            torch.accelerator.synchronize()
        self.on_gpu = None in self._views
        """Whether any of the tensors is on a GPU."""
        self._stages: dict[int, _Staging] = {}  # by thread, but no `threading.local`: see runtime/forks.py
        self._starts = [0]
        for region in self.memory:
            self._starts.append(self._starts[-1] + region.bytes)
        self.bytes = self._starts[-1]
        self.chunk_bytes = chunk_bytes
        self.chunks = math.ceil(self.bytes / chunk_bytes)

    def buffers(self, chunk: int) -> list[memoryview]:
        """Returns the bytes of a chunk. Raises IndexError if there is no such chunk.

        GPU data is a copy, which stays valid until this thread's next call.
        """
        views, staged = self._parts(chunk)
        if staged:
            self._stage.copy(staged)
        return views

    def receive_buffers(self, chunk: int) -> list[memoryview]:
        """Returns the buffers to receive a chunk into. Call `flush` afterward."""
        return self._parts(chunk)[0]

    def flush(self, chunk: int) -> None:
        """Copies the staged parts of a received chunk to the GPU."""
        _, staged = self._parts(chunk)
        if staged:
            self._stage.copy([(on_device, on_host) for on_host, on_device in staged])

    @property
    def _stage(self) -> _Staging:
        """This thread's staging buffer. A new thread may take over the ID and the buffer of one that has ended."""
        indices = [device.index for device in self._devices]
        if indices and torch.cuda.current_device() not in indices:
            torch.cuda.set_device(self._devices[0])  # a new thread starts on GPU 0, and would create a context there
        thread = threading.get_ident()
        if thread not in self._stages:
            self._stages[thread] = _Staging(min(self.chunk_bytes, self.bytes), self._devices)
        return self._stages[thread]

    def _parts(self, chunk: int) -> tuple[list[memoryview], list[tuple[torch.Tensor, torch.Tensor]]]:
        """Returns a chunk's host buffers, and a (staging slice, GPU slice) pair for each part that is on a GPU."""
        views = []
        staged = []
        used = 0
        for index, start, size in self.extents(chunk):
            view = self._views[index]
            if view is None:
                tensor = self._tensors[index]
                # Not reshape: a tensor of one element is contiguous with any stride, and would keep it.
                on_device = tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8)[start : start + size]
                staged.append((self._stage.bytes[used : used + size], on_device))
                view = self._stage.view
                start = used
                used = used + size
            views.append(view[start : start + size])
        return views, staged

    def extents(self, chunk: int) -> list[tuple[int, int, int]]:
        """Returns the parts of a chunk as (index in `memory`, byte offset, size)."""
        if not 0 <= chunk < self.chunks:
            raise IndexError(f"there is no chunk {chunk} in {self.chunks}")
        first = chunk * self.chunk_bytes
        last = min((chunk + 1) * self.chunk_bytes, self.bytes)
        return list(self._between(first, last))

    def _between(self, first: int, last: int) -> Iterator[tuple[int, int, int]]:
        index = bisect_right(self._starts, first) - 1
        while first < last:
            size = min(last, self._starts[index + 1]) - first
            yield index, first - self._starts[index], size
            first += size
            index += 1
