"""Recovery from the errors of shared file systems.

An NFS failover or a Lustre eviction fails calls for a while, leaves open descriptors broken for good, and can discard
data that write() had accepted. Standard library only: ranks import this in the program's Python.

The files of a run recover as follows:

- The event log is reopened, and what is missing of its last 1 MiB is written again.
- `state.json`, `saved.json` and the lease are written again until that succeeds. On a full disk, `saved.json` is
  rewritten in place.
- The logs of slurm-ft's own processes are reopened at Python's next write, and `print` does not raise meanwhile.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from slurm_ft.util.coherence import open_for_writing, publish

T = TypeVar("T")

PERMANENT = frozenset({
    errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.EEXIST, errno.ELOOP, errno.ENAMETOOLONG, errno.EACCES, errno.EPERM,
    errno.EINVAL, errno.EROFS, errno.ENOSPC, errno.EDQUOT, errno.EFBIG,
})  # fmt: skip
"""Errors that retrying cannot fix. All others count as transient, as NFS and Lustre surface all kinds of network
errors."""
NO_ROOM = frozenset({errno.ENOSPC, errno.EDQUOT})
TIMEOUT = 900.0
FIRST_PAUSE = 0.1
LONGEST_PAUSE = 2.0
TAIL_BYTES = 1 << 20


def is_transient(error: BaseException) -> bool:
    """Returns whether this error, or the OSError that caused it, is worth retrying."""
    cause = error if isinstance(error, OSError) else error.__context__
    return isinstance(cause, OSError) and cause.errno is not None and cause.errno not in PERMANENT


def retry(call: Callable[..., T], *args: Any, timeout: float = TIMEOUT) -> T:
    """Returns `call(*args)`, which is repeated on transient errors for `timeout` seconds. Blocks meanwhile."""
    deadline = time.monotonic() + timeout
    pause = FIRST_PAUSE
    while True:
        try:
            return call(*args)
        except Exception as error:
            if not is_transient(error) or time.monotonic() >= deadline:
                raise
            if pause == FIRST_PAUSE:
                with contextlib.suppress(OSError):
                    print(f"slurm-ft: waiting for the file system: {error}", file=sys.stderr, flush=True)
        time.sleep(pause)
        pause = min(2 * pause, LONGEST_PAUSE)


def protect_output() -> None:
    """Makes a failed write to stdout or stderr reopen the file instead of raising. Applies only to regular files."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, AttributeError):
            if stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
                _protect(getattr(stream.buffer, "raw", stream.buffer))


def _protect(raw: Any) -> None:
    """Patches the raw file, so that the streams keep their identity and type."""
    original = raw.write
    link = f"/proc/self/fd/{raw.fileno()}"
    path = os.readlink(link)

    def write(data: bytes) -> Any:
        try:
            return original(data)
        except OSError:
            if not os.readlink(link).startswith(path):  # the program has redirected it
                raise
        try:
            with open(path, "ab", opener=open_for_writing) as file:
                os.dup2(file.fileno(), raw.fileno())
            return original(data)
        except OSError:
            return len(data)

    raw.write = write


class LineFile:
    """Appends lines, each exactly once. After an error it reopens the file, reads what has really arrived, and writes
    the rest of the last TAIL_BYTES again."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor: int | None = None
        self._offset: int | None = None  # where the tail starts in the file
        self._tail = bytearray()
        self.pending = b""
        """What `flush` has yet to write."""
        retry(self._open)

    def flush(self) -> None:
        """Writes the pending data. Raises OSError, after which it is safe to call again."""
        try:
            descriptor = self._open() if self._descriptor is None else self._descriptor
            assert self._offset is not None
            # Data may be lost without an error. On NFS, an append by another node may also replace lines with zeros.
            if os.fstat(descriptor).st_size != self._offset + len(self._tail):
                descriptor = self._open()
            written = 0
            while written < len(self.pending):
                written += os.write(descriptor, self.pending[written:])
            publish(descriptor)  # NFS may report a full disk only now
        except OSError:
            self.close()
            raise
        self._tail += self.pending
        self.pending = b""
        old = self._tail.rfind(b"\n", 0, max(0, len(self._tail) - TAIL_BYTES)) + 1
        self._offset += old
        del self._tail[:old]

    def _open(self) -> int:
        self.close()
        self._descriptor = descriptor = open_for_writing(self._path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o644)
        size = os.fstat(descriptor).st_size
        offset = size if self._offset is None else min(size, self._offset)
        on_disk = os.pread(descriptor, size - offset, offset)
        expected = bytes(self._tail) + self.pending
        if offset == self._offset and expected.startswith(on_disk):
            self._tail = bytearray(on_disk)
            self.pending = expected[len(on_disk) :]
        else:  # the first opening, a hole, or lines of another writer
            newline = b"\n" if size and os.pread(descriptor, 1, size - 1) != b"\n" else b""
            self._offset = size
            self._tail = bytearray()
            self.pending = newline + _missing(expected, on_disk)
        return descriptor

    def close(self) -> None:
        descriptor = self._descriptor
        self._descriptor = None
        if descriptor is not None:
            with contextlib.suppress(OSError):
                os.close(descriptor)


def _missing(expected: bytes, on_disk: bytes) -> bytes:
    counts = Counter(on_disk.splitlines())
    lines = []
    for line in expected.splitlines():
        counts[line] -= 1
        if counts[line] < 0:
            lines.append(line + b"\n")
    return b"".join(lines)
