"""Removes the lock files of ranks that have died. The next attempt would wait for them forever.

A lock counts as a rank's only if a torch extension build or a `SoftFileLock` has created it in the rank, and has not
released it. A file's age or name is no proof.
"""

from __future__ import annotations

import contextlib
import fcntl
import os

from slurm_ft.run_folder.holdings import LockFile

WRITE_SECONDS = 5.0
"""A holder may write its PID into the lock this long after creating it."""


def remove_lock(lock: LockFile) -> bool:
    """Removes a dead rank's lock, unless another process has taken it since. Returns whether it did."""
    with contextlib.suppress(OSError):
        status = os.lstat(lock.path)
        is_same_file = status.st_ino == lock.inode and 0 <= status.st_mtime - lock.created <= WRITE_SECONDS
        if is_same_file and not _is_flocked(lock.path):
            os.unlink(lock.path)
            return True
    return False


def _is_flocked(path: str) -> bool:
    try:
        with open(path, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:  # any other error means that the file system has no such locks
        return isinstance(error, BlockingIOError)
    return False
