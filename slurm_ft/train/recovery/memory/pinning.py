"""Pins shared host memory, so that a GPU can copy to it without blocking the host."""

from __future__ import annotations

import contextlib
import ctypes
import logging
import mmap
import os
import weakref

import torch

logger = logging.getLogger(__name__)


def pin(mapping: mmap.mmap, owner: object) -> None:
    """Pins `mapping` until `owner` is freed. A failure only makes copies slower, and is logged."""
    buffer = ctypes.c_char.from_buffer(mapping)  # keeps it mapped while it is pinned
    if error := int(torch.cuda.cudart().cudaHostRegister(ctypes.addressof(buffer), len(mapping), 0)):
        logger.warning("slurm-ft: cannot pin the keeper's memory (GPU error %d); sync steps will be slower", error)
        with contextlib.suppress(RuntimeError):  # the next kernel launch reports that error again, and clears it
            torch.ones(1, device="cuda")
    else:
        weakref.finalize(owner, _unpin, buffer, os.getpid()).atexit = False


def _unpin(buffer: ctypes.c_char, pid: int) -> None:
    if os.getpid() == pid:  # not in a forked data loader worker
        torch.cuda.cudart().cudaHostUnregister(ctypes.addressof(buffer))
