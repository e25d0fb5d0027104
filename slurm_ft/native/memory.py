"""Host or GPU memory that can outlive the process that allocated it.

The memory lives as long as any process holds an exported file descriptor. The keeper holds one, so a restarted rank can
map the memory again. Host memory is a memfd, and GPU memory comes from the driver's virtual memory API.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import weakref
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple

from slurm_ft.native.errors import InvalidUse, Status, Unsupported
from slurm_ft.native.library import Library, MemoryInfo
from slurm_ft.native.region import Region, size_of

if TYPE_CHECKING:
    from typing import Self  # needs Python 3.11, and some container images have an older one


POPULATE = 1
DEFAULT_STREAM = 1
"""Selects the default stream in `Memory.flag` without waiting. torch's handle for that stream is 0."""


class DmaBuf(NamedTuple):
    """A dma-buf that covers a whole allocation. Register all of it, and add `offset` to reach the requested range.

    Attributes:
        fd: The file descriptor. The caller must close it.
        offset: The byte offset of the requested address within the allocation.
        bytes: The size of the whole allocation.
    """

    fd: int
    offset: int
    bytes: int


class Memory:
    """An allocation that processes can share through a file descriptor.

    Obtain one from `create` or `adopt`, and use it in a `with` block or call `close`. Methods raise `InvalidUse` for a
    range outside the allocation and after `close`.

    Attributes:
        library: The native library that owns the allocation.
        address: The address at which this process has mapped it.
        bytes: The requested size.
        reserved: The size rounded up to the device's allocation granularity.
        device: The device index.
        imported: Whether it came from `adopt`.
    """

    def __init__(self, library: Library, handle: int) -> None:
        self.library = library
        self._handle = handle
        self._finalizer = weakref.finalize(self, _close, library, handle, os.getpid())
        self._finalizer.atexit = False
        info = self._info()
        self.address = int(info.address)
        self.bytes = int(info.bytes)
        self.reserved = int(info.reserved)
        self.device = int(info.device)
        self.imported = bool(info.imported)

    @classmethod
    def create(cls, library: Library, size: int, device: int = 0, populate: bool = False) -> Self:
        """Allocates memory and maps it into this process.

        Args:
            library: A library returned by `load`.
            size: The size in bytes.
            device: The device index.
            populate: Whether to commit all host pages now, so that a shortage raises here instead of killing the
                process later.

        Raises:
            OutOfMemory: The device has too little memory.
            Unsupported: The GPU has no virtual memory management.
        """
        handle = ctypes.c_uint64()
        flags = POPULATE if populate else 0
        library.call("sft_memory_create", device, _check_size(size), flags, ctypes.byref(handle))
        return cls(library, handle.value)

    @classmethod
    def adopt(cls, library: Library, fd: int, size: int, device: int = 0) -> Self:
        """Maps memory that another process exported.

        Args:
            library: A library returned by `load`.
            fd: A file descriptor from `export`. The caller still owns it and may close it immediately.
            size: The size in bytes.
            device: The device index.

        Raises:
            InvalidUse: The descriptor is invalid or refers to fewer than `size` bytes.
        """
        handle = ctypes.c_uint64()
        library.call("sft_memory_import", device, fd, _check_size(size), ctypes.byref(handle))
        return cls(library, handle.value)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._finalizer.alive:
            self.close()

    def close(self) -> None:
        """Unmaps the memory from this process. It stays allocated while an exported descriptor is open anywhere.

        Raises:
            InvalidUse: The memory is already closed.
        """
        self._finalizer.detach()
        self.library.call("sft_memory_close", self._handle)

    def export(self) -> int:
        """Returns a new file descriptor for the memory. The caller must close it."""
        fd = ctypes.c_int()
        self.library.call("sft_memory_export", self._handle, ctypes.byref(fd))
        return fd.value

    def write(self, data: Any, offset: int = 0) -> None:
        """Copies the bytes-like `data` into the memory, starting at byte `offset`."""
        source = bytes(data)
        self.library.call("sft_memory_write", self._handle, _check_size(offset), source, len(source))

    def read(self, size: int | None = None, offset: int = 0) -> bytes:
        """Returns a copy of `size` bytes starting at byte `offset`. By default, reads to the end."""
        count = _check_size(self.bytes - offset if size is None else size)
        if count > self.bytes:
            raise InvalidUse(f"cannot read {count} bytes from an allocation of {self.bytes} bytes", Status.INVALID)
        target = ctypes.create_string_buffer(max(count, 1))
        self.library.call("sft_memory_read", self._handle, _check_size(offset), target, count)
        return target.raw[:count]

    def flag(self, value: int, offset: int = 0, stream: int = 0) -> None:
        """Writes a 32-bit value in stream order, for example to mark the start and end of `optimizer.step()`.

        Args:
            value: An unsigned 32-bit integer.
            offset: The byte offset, a multiple of 4.
            stream: A CUDA or HIP stream handle. 0 and 1 both mean the default stream; 0 also waits for the write.
        """
        if not 0 <= value < 1 << 32:
            raise InvalidUse(f"flag value {value} is not an unsigned 32-bit integer", Status.INVALID)
        self.library.call("sft_memory_flag", self._handle, _check_size(offset), value, stream)

    def view(self) -> mmap.mmap:
        """Returns host memory as a writable buffer, for example for `torch.frombuffer`.

        The buffer is a separate mapping and remains valid after `close`.

        Raises:
            Unsupported: The memory is on a GPU.
        """
        if self.library.platform != "host":
            raise Unsupported("cannot map GPU memory on the host: use read() and write()", Status.UNSUPPORTED)
        fd = self.export()
        try:
            return mmap.mmap(fd, self.bytes)
        finally:
            os.close(fd)

    def tensor(self, offset: int = 0, size: int | None = None) -> Any:
        """Returns a range as a torch tensor of bytes on the memory's device. Convert it with `view(dtype)`.

        The tensor keeps this object alive, but must not be used after `close`.

        Args:
            offset: The start of the range in bytes.
            size: The length of the range in bytes. Default: to the end.
        """
        import torch

        address, length, _, _ = self.region("uint8", offset, size)
        if self.library.platform == "host":
            raw: Any = (ctypes.c_ubyte * length).from_address(address)
            raw.owner = self
            return torch.frombuffer(raw, dtype=torch.uint8)
        interface = {"shape": (length,), "typestr": "|u1", "data": (address, False), "strides": None, "version": 3}
        span = SimpleNamespace(__cuda_array_interface__=interface, owner=self)
        return torch.as_tensor(span, device=f"cuda:{self.device}")  # torch calls ROCm's devices "cuda" too

    def region(self, dtype: str, offset: int = 0, count: int | None = None) -> Region:
        """Returns part of the memory as a typed array for collectives.

        Args:
            dtype: The element type, such as "float32".
            offset: The byte offset, a multiple of the element size.
            count: The number of elements. Default: as many as fit.
        """
        self._info()
        size = size_of(dtype)
        elements = (self.bytes - offset) // size if count is None else count
        if offset < 0 or elements < 0 or offset % size or offset + elements * size > self.bytes:
            raise InvalidUse(
                f"{elements} {dtype} elements at offset {offset} are misaligned or do not fit in {self.bytes} bytes",
                Status.INVALID,
            )
        return Region(self.address + offset, elements, dtype, self)

    def dma_buf(self, offset: int = 0, size: int | None = None) -> DmaBuf:
        """Exports a dma-buf for registering a range with an RDMA device.

        Args:
            offset: The start of the range in bytes.
            size: The length of the range in bytes. Default: to the end.

        Raises:
            Unsupported: This is host memory, or the driver cannot export dma-bufs.
        """
        self._info()
        count = self.bytes - offset if size is None else size
        return dma_buf(self.library, self.address + offset, count, self.device)

    def _info(self) -> MemoryInfo:
        info = MemoryInfo()
        self.library.call("sft_memory_info_of", self._handle, ctypes.byref(info))
        return info


def dma_buf(library: Library, address: int, size: int, device: int = 0) -> DmaBuf:
    """Exports a dma-buf for the GPU allocation that contains a range, including one allocated by torch.

    Args:
        library: A library returned by `load`.
        address: The device address at which the range starts.
        size: The length of the range in bytes.
        device: The device index.

    Raises:
        Unsupported: The platform cannot export dma-bufs.
        InvalidUse: The range extends beyond the allocation.
    """
    fd = ctypes.c_int()
    offset = ctypes.c_uint64()
    total = ctypes.c_uint64()
    library.call("sft_dmabuf", device, address, size, ctypes.byref(fd), ctypes.byref(offset), ctypes.byref(total))
    return DmaBuf(fd.value, offset.value, total.value)


def _check_size(value: int) -> int:
    if value < 0 or value >= 1 << 63:
        raise InvalidUse(f"size or offset {value} is out of range", Status.INVALID)
    return value


def _close(library: Library, handle: int, owner: int) -> None:
    """Finalizes a Memory that was not closed. Does nothing in a forked child, which does not own the handle."""
    if os.getpid() == owner:
        library.call("sft_memory_close", handle)
