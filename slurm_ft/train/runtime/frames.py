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
    still = set()  # the threads that are in the same call as at the last look
    for thread in frames:  # a variable for the frame would outlive `clear`
        if frames[thread].f_trace is _mark:
            still.add(thread)
        _set_mark(frames[thread])
    waits = _waits_in_collective(frames, still)
    frames.clear()  # it refers to this call, and that cycle would keep the other threads' tensors alive
    _read_cpu_clocks(skipped=still)
    return waits, sum(_cpu_seconds.values())


def _waits_in_collective(frames: dict[int, FrameType], still: set[int]) -> bool:
    """Returns whether the main thread is among the `still` ones, and waits for a collective."""
    main = threading.main_thread().ident
    if main is None or main not in still:
        return False
    is_in_backward = "/torch/autograd/" in frames[main].f_code.co_filename
    if is_in_backward:  # on a GPU, the main thread leaves the backward pass and its collectives to another
        return any(_is_collective(frames[thread]) for thread in still)
    return _is_collective(frames[main])


def _read_cpu_clocks(skipped: set[int]) -> None:
    """Updates `_cpu_seconds` for all Python threads, except the current and the `skipped` ones."""
    for thread in set(threading.enumerate()) - {threading.current_thread()}:
        # After a fork, the main thread's `native_id` can still be that of the parent.
        native_id = os.getpid() if thread is threading.main_thread() else thread.native_id
        if not native_id or thread.ident in skipped:
            continue
        clock = _cpu_clock(native_id)
        with contextlib.suppress(OSError):
            _cpu_seconds[clock] = time.clock_gettime(clock)


def _cpu_clock(native_id: int) -> int:
    """Returns the ID of a thread's CPU clock, as Linux encodes it. pthread_getcpuclockid() can crash if it ends."""
    return (~native_id << 3) | 6


def _set_mark(frame: FrameType) -> None:
    """Marks a call, so that the next look recognizes it.

    A reference to the frame would keep its tensors alive, and the next call in a loop gets the same `id`.
    """
    if not frame.f_trace:  # a debugger's function stays
        frame.f_trace = _mark


def _mark(*event: object) -> None:
    """A trace function that does nothing. Python calls it only while a debugger or the like traces the thread."""


def _is_collective(frame: FrameType | None) -> bool:
    while frame is not None and WRAPPERS.search(frame.f_code.co_filename):
        frame = frame.f_back
    return frame is not None and COLLECTIVES.search(frame.f_code.co_filename) is not None
