"""Keeps a forked child, such as a DataLoader worker, from freeing what its parent has on the GPU.

The GPU's runtime fails in a child. The destructor of a pinned buffer, an event, or a tensor that a second stream has
used calls that runtime, and then aborts the child. A child can free three kinds of inherited objects:

- Garbage in reference cycles, which heals and failed collectives leave. This module hides it from the collector.
- The `threading.local` values of all other threads. So these must never be the last reference to such an object.
- Whatever a fork handler drops. The same rule applies.

Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import gc
import os
import sys
import threading

_forking: dict[int, bool] = {}
"""The threads that are forking a process that uses a GPU, and whether each has found the collector enabled."""


def install() -> None:
    os.register_at_fork(before=_pause_collector, after_in_parent=_resume_collector, after_in_child=_freeze_garbage)


def _uses_gpu() -> bool:
    """Returns whether this process has initialized a GPU. A forked child has not."""
    is_initialized = getattr(sys.modules.get("torch.cuda"), "is_initialized", None)
    return is_initialized is not None and bool(is_initialized())


def _pause_collector() -> None:
    """Disables the collector for a fork. The handlers that run before `_freeze_garbage` could trigger a collection."""
    if _uses_gpu():
        _forking[threading.get_ident()] = gc.isenabled()
        gc.disable()


def _resume_collector() -> None:
    if _forking.pop(threading.get_ident(), False):
        gc.enable()


def _freeze_garbage() -> None:
    if not _forking:
        return
    gc.freeze()
    if any(_forking.values()):
        gc.enable()
    _forking.clear()
