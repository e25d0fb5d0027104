"""Pins host memory, so that a GPU can copy to it without blocking the host."""

from __future__ import annotations

import contextlib
import ctypes
import logging
import mmap
import os
import weakref

import torch

from slurm_ft.train.state.chunks import on_gpu, request_huge_pages

logger = logging.getLogger(__name__)


def pin(mapping: mmap.mmap, owner: object) -> None:
    """Pins `mapping` until `owner` is freed. A failure only makes copies slower, and is logged."""
    buffer = ctypes.c_char.from_buffer(mapping)  # keeps it mapped while it is pinned
    if error := int(torch.cuda.cudart().cudaHostRegister(ctypes.addressof(buffer), len(mapping), 0)):
        logger.warning("slurm-ft: cannot pin host memory (GPU error %d); copies from the GPU will be slower", error)
        with contextlib.suppress(RuntimeError):  # the next kernel launch reports that error again, and clears it
            torch.ones(1, device="cuda")
    else:
        weakref.finalize(owner, _unpin, buffer, os.getpid()).atexit = False


def host_buffer(like: torch.Tensor) -> torch.Tensor:
    """Returns a host tensor into which `like` is copied at full speed. Selects the GPU of `like` in this thread.

    torch's own pinned memory is rounded up to a power of two, and stays allocated after its tensor is freed.
    """
    mapping = mmap.mmap(-1, like.nbytes, mmap.MAP_PRIVATE)
    buffer = torch.frombuffer(mapping, dtype=like.dtype).view(like.shape)
    request_huge_pages(buffer)
    buffer.zero_()  # takes the page faults here, and not inside the GPU's driver
    if on_gpu(like):
        torch.cuda.set_device(like.device)
        pin(mapping, buffer)
    return buffer


def _unpin(buffer: ctypes.c_char, pid: int) -> None:
    if os.getpid() == pid:  # not in a forked data loader worker
        torch.cuda.cudart().cudaHostUnregister(ctypes.addressof(buffer))
