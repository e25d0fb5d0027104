"""Records this rank's lock files and shared memory, so that the agents can remove them once it has been killed.

A lock is recorded after it is taken, and its release before it is given up. So a recorded lock is always this rank's.
Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Any

from slurm_ft import env
from slurm_ft.run_folder.holdings import LockFile, holdings_file
from slurm_ft.train.patches import resources
from slurm_ft.train.patches.observer import audit_event
from slurm_ft.train.runtime.stopping import ending
from slurm_ft.util.json_lines import append_line

SOFT_LOCK_MODULES = ("filelock._soft", "filelock.soft", "filelock._filesystem", "torch.utils.file_baton")
"""Every file that these create exclusively is a lock. Any other may be a claim on work, which is meant to stay."""


class HoldingsLog:
    """Appends to the rank's file of holdings. Errors are ignored, because a full disk must not stop training."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._locks: dict[int, str] = {}  # paths by inode

    def record(self, **fields: Any) -> None:
        with contextlib.suppress(OSError):
            append_line(self._file, **fields)

    def on_exclusive_create(self, descriptor: int, path: str, caller: str) -> None:
        if not caller.startswith(SOFT_LOCK_MODULES):
            return
        audit_event("os.remove").subscribe(self._before_removal)
        audit_event("os.rename").subscribe(self._before_rename)
        with contextlib.suppress(OSError):
            status = os.fstat(descriptor)
            lock = LockFile(os.readlink(f"/proc/self/fd/{descriptor}"), status.st_ino, status.st_mtime)
            self._locks[lock.inode] = lock.path
            self.record(lock=lock)

    def _before_removal(self, path: Any, dir_fd: int) -> None:
        if self._locks:
            self._release(os.lstat(path, dir_fd=None if dir_fd == -1 else dir_fd).st_ino)

    def _before_rename(self, source: Any, target: Any, source_fd: int, target_fd: int) -> None:
        self._before_removal(source, source_fd)

    def _release(self, inode: int) -> None:
        if path := self._locks.pop(inode, None):
            self.record(unlock=path)

    def on_success(self) -> None:
        """Releases all locks. A file that a program leaves behind when it succeeds is meant to stay."""
        for inode in list(self._locks):
            self._release(inode)


def watch() -> None:
    """Starts to record the holdings of this process and of those that it forks."""
    variables = [os.environ.get(name, "") for name in (env.RUN, env.REPLICA, env.ATTEMPT, "RANK", env.HOST)]
    if not all(variables):
        return
    log = HoldingsLog(holdings_file(*variables))
    log.record(pid=os.getpid())
    resources.on_process_started(lambda pid: log.record(pid=pid))
    resources.on_exclusive_create(log.on_exclusive_create)
    resources.on_named_segments(
        created=lambda name: log.record(segment=name),
        released=lambda name: log.record(released_segment=name),
    )
    ending.succeeded.subscribe(log.on_success)
