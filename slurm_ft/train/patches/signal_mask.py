"""Blocks SIGTERM in a worker without passing that on to its children. Needs only the standard library."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from types import ModuleType
from typing import Any

from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import wrap


def block_sigterm() -> None:
    """Blocks SIGTERM in this thread, and in the threads that it starts.

    A child process would inherit the mask, even across exec. `terminate` would then have no effect on a program that
    a dataset starts, such as a video decoder, and the worker would wait for it forever.
    """
    _patch_os()
    after_import("subprocess", _patch_subprocess)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})


def unblock_sigterm() -> None:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})


@applying("worker_children")
def _patch_os() -> None:
    os.register_at_fork(after_in_child=unblock_sigterm)
    for name in ("system", "posix_spawn", "posix_spawnp"):
        wrap("worker_children", os, name)(_call_unblocked)


@applying("worker_children")
def _patch_subprocess(subprocess: ModuleType) -> None:
    wrap("worker_children", subprocess.Popen, "__init__")(_call_unblocked)


def _call_unblocked(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """A SIGTERM during the call ends the worker, as it does under torchrun."""
    mask = signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
    try:
        return original(*args, **kwargs)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
