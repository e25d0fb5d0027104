"""Observes how a program takes resources of the operating system, through patches of the standard library."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any

from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import wrap

CALLER_DEPTH = 2
"""The frames between a wrapper and the program's call."""


@applying("locks")
def on_exclusive_create(callback: Callable[[int, str, str], None]) -> None:
    """Calls `callback(descriptor, path, calling module)` after os.open() has created a file with O_EXCL."""
    takes_dir_fd = os.open in os.supports_dir_fd

    @wrap("locks", os, "open")
    def open_file(original: Any, path: Any, flags: int, *args: Any, **kwargs: Any) -> Any:
        descriptor = original(path, flags, *args, **kwargs)
        if flags & os.O_EXCL:
            callback(descriptor, os.fsdecode(path), str(sys._getframe(CALLER_DEPTH).f_globals.get("__name__")))
        return descriptor

    if takes_dir_fd:
        os.supports_dir_fd.add(os.open)


def on_process_started(callback: Callable[[int], None]) -> None:
    """Passes the PID of each process that `multiprocessing` starts, such as a data loader worker, to `callback`."""

    @applying("shared_memory")
    def patch(module: Any) -> None:
        @wrap("shared_memory", module.BaseProcess, "start")
        def start(original: Any, process: Any) -> None:
            original(process)
            callback(process.pid)

    after_import("multiprocessing.process", patch)


def on_named_segments(created: Callable[[str], None], released: Callable[[str], None]) -> None:
    """Reports the shared memory and semaphores that `multiprocessing` creates, by their names in /dev/shm.

    A segment is released when Python's resource tracker no longer answers for it: the program has deleted it, or wants
    it to stay.
    """

    def file_name(name: str, kind: str) -> str:
        return ("sem." if kind == "semaphore" else "") + name.lstrip("/")

    @applying("shared_memory")
    def patch_tracker(module: Any) -> None:
        @wrap("shared_memory", module, "register")
        def register(original: Any, name: str, rtype: str) -> None:
            original(name, rtype)
            if rtype == "semaphore":  # shared memory is also registered by processes that only attach to it
                created(file_name(name, rtype))

        @wrap("shared_memory", module, "unregister")
        def unregister(original: Any, name: str, rtype: str) -> None:
            released(file_name(name, rtype))
            original(name, rtype)

    @applying("shared_memory")
    def patch_shm_open(module: Any) -> None:
        @wrap("shared_memory", module, "shm_open")
        def shm_open(original: Any, path: str, flags: int, *args: Any, **kwargs: Any) -> Any:
            descriptor = original(path, flags, *args, **kwargs)
            if flags & os.O_EXCL:
                created(file_name(path, "shared_memory"))
            return descriptor

    after_import("multiprocessing.resource_tracker", patch_tracker)
    after_import("_posixshmem", patch_shm_open)
