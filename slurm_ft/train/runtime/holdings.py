"""Records this rank's lock files and shared memory, so that the agents can remove them once it has been killed.

A lock is recorded after it is taken, and its release before it is given up. So a recorded lock is always this rank's.
Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path
from typing import Any

from slurm_ft import env
from slurm_ft.run_folder.holdings import LockFile, holdings_file
from slurm_ft.train.patches import resources
from slurm_ft.train.runtime import attachment
from slurm_ft.util.json_lines import append_line

LOCK_NAME = re.compile(r"(^|[._-])lock(file)?($|[._-])", re.IGNORECASE)
"""Matches the `lock` of torch's extension builds, and the names that its many copies use."""
SOFT_LOCK_MODULES = ("filelock._soft", "filelock.soft", "filelock._filesystem", "torch.utils.file_baton")
"""Every file that these create exclusively is a lock, whatever its name."""


class Recorder:
    """Appends to the rank's file of holdings. Errors are ignored, because a full disk must not stop training."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._locks: dict[int, str] = {}  # paths by inode
        self._watches_removals = False

    def record(self, **fields: Any) -> None:
        with contextlib.suppress(OSError):
            append_line(self._file, **fields)

    def on_exclusive_create(self, descriptor: int, path: str, caller: str) -> None:
        is_lock = LOCK_NAME.search(os.path.basename(path)) or caller.startswith(SOFT_LOCK_MODULES)
        if not is_lock:
            return
        if not self._watches_removals:
            self._watches_removals = True
            resources.before_audit_event("os.remove", self._before_removal)
            resources.before_audit_event(
                "os.rename", lambda source, _, dir_fd, __: self._before_removal(source, dir_fd)
            )
        with contextlib.suppress(OSError):
            status = os.fstat(descriptor)
            lock = LockFile(os.readlink(f"/proc/self/fd/{descriptor}"), status.st_ino, status.st_mtime)
            self._locks[lock.inode] = lock.path
            self.record(lock=lock)

    def _before_removal(self, path: Any, dir_fd: int) -> None:
        if self._locks:
            self._release(os.lstat(path, dir_fd=None if dir_fd == -1 else dir_fd).st_ino)

    def _release(self, inode: int) -> None:
        if path := self._locks.pop(inode, None):
            self.record(unlock=path)

    def on_success(self) -> None:
        """A file that a program leaves behind when it succeeds is meant to stay."""
        for inode in list(self._locks):
            self._release(inode)


def watch() -> None:
    """Starts to record the holdings of this process and of those that it forks."""
    variables = [os.environ.get(name, "") for name in (env.RUN, env.REPLICA, env.ATTEMPT, "RANK", env.HOST)]
    if not all(variables):
        return
    recorder = Recorder(holdings_file(*variables))
    recorder.record(pid=os.getpid())
    resources.on_process_started(lambda pid: recorder.record(pid=pid))
    resources.on_exclusive_create(recorder.on_exclusive_create)
    resources.on_named_segments(
        created=lambda name: recorder.record(segment=name),
        released=lambda name: recorder.record(released_segment=name),
    )
    attachment.on_success.append(recorder.on_success)
