"""Reads what the threads of this rank are running. Like hooks.py, this module needs only the standard library."""

from __future__ import annotations

import contextlib
import gc
import os
import re
import sys
import threading
import time
from collections.abc import Sequence
from types import FrameType

COLLECTIVES = re.compile(
    r"/torch/distributed/(distributed_c10d|utils|_functional_collectives)\.py"
    r"|/torch/nn/parallel/distributed\.py"
    r"|/torchft/"
    r"|/slurm_ft/native/communicator\.py"
)
"""The code in which a rank waits for others. The rest of torch.distributed computes, as DTensor and checkpoints do."""
WRAPPERS = re.compile(r"/slurm_ft/(?!native/communicator)|/torch/_ops\.py")
LIBRARY = re.compile(r"/(site|dist)-packages/|/lib/python[\d.]+/|/slurm_ft/|^<frozen ")
TORCH_OR_PYTHON = re.compile(r"/torch/|/lib/python[\d.]+/(?!(site|dist)-packages/)|/slurm_ft/train/patches/|^<")

_cpu_seconds: dict[int, float] = {}
"""The CPU time of each thread when it was last seen in a new call, by the ID of its clock."""


def place_in_program(calls: Sequence[tuple[str, int]]) -> str | None:
    """Returns the file and line of the program's innermost call, given the calls of a stack from the innermost.

    If the program is installed as a package, as torchtitan is, returns the innermost call outside torch.
    """
    for skipped in (LIBRARY, TORCH_OR_PYTHON):
        for file, line in calls:
            if not skipped.search(file):
                return f"{os.path.basename(file)}:{line}"
    return None


def innermost_frames() -> dict[int, FrameType]:
    # Early releases of Python 3.11 collect garbage in this call while they hold the lock of the list of threads.
    # Freeing a `threading.local` needs that lock, and so the whole process would deadlock.
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        return sys._current_frames()
    finally:
        if was_enabled:
            gc.enable()


def look_at_threads() -> tuple[bool, float]:
    """Returns whether the main thread has been in one collective since the last look, and a total of CPU seconds.

    The total grows only through Python threads that have moved to another call since then.
    """
    frames = innermost_frames()
    still = {thread for thread, frame in frames.items() if _was_seen(frame)}
    main = still & {threading.main_thread().ident}
    # On a GPU, the main thread leaves the backward pass and its collectives to another.
    is_in_backward = any("/torch/autograd/" in frames[thread].f_code.co_filename for thread in main)
    waits = any(_is_collective(frames[thread]) for thread in (still if is_in_backward else main))
    frames.clear()  # it refers to this call, and that cycle would keep the other threads' tensors alive
    for other in set(threading.enumerate()) - {threading.current_thread()}:
        # After a fork, the main thread's `native_id` can still be that of the parent.
        native_id = os.getpid() if other is threading.main_thread() else other.native_id
        if native_id and other.ident not in still:
            clock = ~native_id << 3 | 6  # Linux's encoding; pthread_getcpuclockid() can crash if a thread ends
            with contextlib.suppress(OSError):
                _cpu_seconds[clock] = time.clock_gettime(clock)
    return waits, sum(_cpu_seconds.values())


def _was_seen(frame: FrameType) -> bool:
    """Marks a call, and returns whether it had the mark.

    A reference to the frame would keep its tensors alive, and the next call in a loop gets the same `id`.
    """
    was_seen = frame.f_trace is _mark
    frame.f_trace = frame.f_trace or _mark  # a debugger's function stays
    return was_seen


def _mark(*event: object) -> None:
    """A trace function that does nothing. Python calls it only while a debugger or the like traces the thread."""


def _is_collective(frame: FrameType | None) -> bool:
    while frame is not None and WRAPPERS.search(frame.f_code.co_filename):
        frame = frame.f_back
    return frame is not None and COLLECTIVES.search(frame.f_code.co_filename) is not None
