"""Makes what this node has written survive the loss of the node.

A file system may keep written data in the node's memory, and may report a full disk or a lost server only when that
data is flushed. Other nodes' writes are not covered: each writer has to flush. Ranks import this, so it needs only the
standard library.
"""

from __future__ import annotations

import errno
import itertools
import os
import stat
from collections import deque
from collections.abc import Iterator

from slurm_ft.util.coherence import open_shared

MAX_ENTRIES = 20_000
"""The most entries of a folder's tree that are flushed. A user's path may also contain a data set."""
OUT_OF_REACH = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ESTALE, errno.ELOOP, errno.EACCES, errno.EPERM})
"""The file has been renamed or deleted since it was listed, or belongs to somebody else."""
UNSUPPORTED = frozenset({errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EROFS, errno.EBADF})
"""Some file systems have no fsync, or none for folders and read-only descriptors."""


def flush(path: str | os.PathLike[str]) -> None:
    """Flushes one file's data, or one folder's names. Raises OSError if they may be lost.

    After creating or renaming a file, flush the file first and then its folder.
    """
    try:
        mode = os.stat(path).st_mode
        if not stat.S_ISREG(mode) and not stat.S_ISDIR(mode):  # opening a pipe would block
            return
        descriptor = open_shared(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        if error.errno in OUT_OF_REACH:
            return
        raise
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in UNSUPPORTED:
            raise OSError(error.errno, error.strerror, os.fspath(path)) from None
    finally:
        os.close(descriptor)


def flush_tree(path: str | os.PathLike[str], skipped_suffixes: tuple[str, ...] = ()) -> None:
    """Flushes a file, or a folder with its contents, and then its name. Raises OSError if any of it may be lost."""
    root = os.path.abspath(path)
    for entry in itertools.islice(_entries(root), MAX_ENTRIES):
        if not entry.endswith(skipped_suffixes):
            flush(entry)
    flush(root)
    flush(os.path.dirname(root))


def _entries(root: str) -> Iterator[str]:
    """Yields the paths below `root`, the shallowest first. Does not follow symbolic links."""
    folders = deque([root])
    while folders:
        try:
            with os.scandir(folders.popleft()) as listing:
                for entry in listing:
                    if entry.is_dir(follow_symlinks=False):
                        folders.append(entry.path)
                    if not entry.is_symlink():
                        yield entry.path
        except OSError as error:
            if error.errno not in OUT_OF_REACH:
                raise
