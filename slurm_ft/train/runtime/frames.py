"""Reads what another thread of this rank is running. Like hooks.py, this module needs only the standard library."""

from __future__ import annotations

import gc
import re
import sys
import threading
from types import FrameType

COLLECTIVES = re.compile(r"/torch/distributed/(?!checkpoint/)|/torchft/")
"""The code in which a rank waits for others. One rank alone can convert a distributed checkpoint."""


def frame_of(thread: int) -> FrameType | None:
    # Early releases of Python 3.11 collect garbage in this call while they hold the lock of the list of threads.
    # Freeing a `threading.local` needs that lock, and so the whole process would deadlock.
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        return sys._current_frames().get(thread)
    finally:
        if was_enabled:
            gc.enable()


def is_in_collective() -> bool:
    """Returns whether the main thread is in a call of torch.distributed or torchft."""
    frame = frame_of(threading.main_thread().ident or 0)
    while frame is not None and "/slurm_ft/" in frame.f_code.co_filename:  # slurm-ft wraps some of torch
        frame = frame.f_back
    return frame is not None and COLLECTIVES.search(frame.f_code.co_filename) is not None
