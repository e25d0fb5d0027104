"""What one node may assume about the files of another. The rules are those of NFS with default options, from nfs(5).

1. Written data may stay on its node until the file is closed. The writer of a file that stays open calls `publish`.
2. Opening a file fetches its current attributes. `stat` may return those of a minute ago, unlike `current_stat`.
3. A node remembers a name, or its absence, for up to a minute, unless it opens the directory. See `refreshed`
   for a new file, and `refresh_names` for a replaced or deleted one.
4. The server's clock sets a file's times. Compare them with each other, or correct them by `clock_offset`.
5. With NFSv4, a node that opens a file for reading may get a delegation for it. If that node dies, nobody can change,
   replace or delete the file for 90 s. So a file that can change is read with `read_shared` or `open_shared`. That
   needs NFS 4.1. With 4.0, a successor has to write a new file, or to have called `reserve_for_writing` in time.
6. After a failed write, each later `close` of that file on that node repeats the error, even in another job, until
   somebody calls `fsync`. So a file that is written more than once is opened with `open_for_writing`.

By Lustre's manual, its caches are coherent, so rules 2 and 3 are merely cautious there. It differs in two ways that
nothing here makes up for: the writer's clock sets a file's times, and a dead node's locks block others until the
servers evict it.

storage.py handles errors, and durable.py the loss of a writer. Standard library only: ranks import this.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import time
from collections.abc import Iterable
from pathlib import Path
from typing import TypeVar

AnyPath = TypeVar("AnyPath", str, Path)


def publish(descriptor: int) -> None:
    """Sends an open file's data to the server. Unlike fsync, this costs a local disk nothing. Raises OSError."""
    try:
        os.close(os.dup(descriptor))
    except OSError:
        with contextlib.suppress(OSError):
            os.fsync(descriptor)  # or the error would outlast its cause
        raise


def open_for_writing(path: str | os.PathLike[str], flags: int, mode: int = 0o666) -> int:
    """Like `os.open`, but discards the error of an earlier write to the file. It can be the `opener` of `open`."""
    descriptor = os.open(path, flags, mode)
    with contextlib.suppress(OSError):
        publish(descriptor)
    return descriptor


def refreshed(path: AnyPath) -> AnyPath:
    """Returns `path`. If the caller then finds it missing, so does the server."""
    if not os.path.lexists(path):
        with contextlib.suppress(OSError, ValueError):  # the caller's own access reports the problem
            _open_parent(os.path.abspath(path))
    return path


def _open_parent(path: str) -> None:
    parent = os.path.dirname(path)
    if parent != path:
        refresh_directory(parent)


def refresh_directory(directory: AnyPath) -> None:
    """Makes this node forget the names that have changed in it. Raises OSError."""
    os.scandir(refreshed(directory)).close()  # a rank's hooks would take os.open for a read by the program


def refresh_names(paths: Iterable[str]) -> None:
    """Makes these paths lead to their current files, even if another node has replaced them or their folders.

    The server rejects an outdated name only if its file is gone, and not if that was set aside or has another link.
    """
    folders = {os.path.dirname(os.path.abspath(path)) for path in paths}
    directories = {directory for folder in map(Path, folders) for directory in (folder, *folder.parents)}
    for directory in sorted(directories):
        with contextlib.suppress(OSError):  # the caller's own access reports the problem
            os.scandir(directory).close()


def open_shared(path: str | os.PathLike[str], flags: int) -> int:
    """Like `os.open`, for reading without a delegation. It can be the `opener` of `open`.

    Linux's NFS client declines the delegation if a file is opened with O_DIRECT. The reads do not need that flag.
    """
    with contextlib.suppress(OSError), contextlib.ExitStack() as on_error:
        descriptor = os.open(path, flags | os.O_DIRECT)
        on_error.callback(os.close, descriptor)
        fcntl.fcntl(descriptor, fcntl.F_SETFL, flags)
        os.pread(descriptor, 1, 0)  # a FUSE file system may have passed the flag on, and then refuses unaligned reads
        on_error.pop_all()
        return descriptor
    return os.open(path, flags)


def read_shared(path: str | Path) -> bytes:
    """Returns the current content of a file that another node may write. Raises OSError."""
    with open(refreshed(os.fspath(path)), "rb", opener=open_shared) as file:
        return file.read()


def reserve_for_writing(path: Path) -> None:
    """Keeps an existing file open for writing until this process exits, so that no other node gets a delegation."""
    with contextlib.suppress(OSError):  # the cost is only a slower takeover
        os.open(refreshed(path), os.O_WRONLY | os.O_APPEND)


def current_stat(path: str | Path) -> os.stat_result:
    """Like `os.stat`, but asks the server. Needs permission to read. Raises OSError."""
    descriptor = open_shared(refreshed(os.fspath(path)), os.O_RDONLY | os.O_NONBLOCK)
    try:
        return os.fstat(descriptor)
    finally:
        os.close(descriptor)


def clock_offset(directory: Path) -> float:
    """Returns the seconds by which the file system's clock is ahead of this node's. Raises OSError.

    It touches `directory`, because a new file would not fit on a full disk.
    """
    before = time.time()
    os.utime(directory)
    touched = os.stat(directory).st_mtime
    after = time.time()
    # A slow server must not pass for a wrong clock.
    return touched - min(max(touched, before), after)
