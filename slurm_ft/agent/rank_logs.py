"""Carries the output of ranks to their log files, so that a slow file system does not hold up training.

A rank writes to a pipe. One thread of the agent reads it into a buffer, and another appends the buffer to the file.
While the buffer is full, the pipe is not read and the rank waits, as under srun. Output is dropped only if the file
system refuses it, as a full one does, and the log then says how much is missing.

During a stall, a rank's success is reported only once its output is written, so the run waits for it. A failure is
reported after two seconds, and its output follows. A transient write error is retried for 15 minutes.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import threading
import time
from concurrent.futures import Future
from pathlib import Path

from slurm_ft.util import storage
from slurm_ft.util.coherence import open_for_writing, publish
from slurm_ft.util.processes import raise_open_file_limit

POSTMORTEM_TIMEOUT = 2.0
"""Seconds to wait for a failed rank's traceback and log. After that, its exit is reported without them."""
BUFFER_BYTES = 8 << 20
READ_BYTES = 1 << 20
"""The most that a program can make a pipe hold, so that one read empties it."""
PUBLISH_INTERVAL = 2.0
"""The longest time for which written output stays in this node's cache."""


class LogFile:
    """Appends to a file, and reopens it after an error. Its methods may block, and never raise."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor: int | None = None
        self._unwritten = b""
        self._unpublished = 0  # the bytes of output that would be missing without a notice if `publish` failed
        self._dropped = 0
        self._drop_reason = ""
        # At once: while this node has it open for writing, no reader gets an NFS delegation that could delay it.
        with contextlib.suppress(OSError):
            self._open()

    def append(self, data: bytes) -> None:
        if self._dropped and not self._report_gap():  # the rank must not wait out the retries for each buffer
            self._dropped += len(data)
            return
        self._unwritten = data
        try:
            storage.retry(self._write)
        except OSError as error:
            self._dropped = len(self._unwritten)
            self._drop_reason = error.strerror or str(error)
        self._unpublished += len(data) - self._dropped

    def _report_gap(self) -> bool:
        """Returns whether the file takes output again."""
        self._unwritten = (
            f"\nslurm-ft: {self._dropped} bytes of output are missing here: {self._drop_reason}\n".encode()
        )
        try:
            self._write()
        except OSError:
            return False
        self._unpublished += self._dropped
        self._dropped = 0
        return True

    def _open(self) -> int:
        if self._descriptor is None:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            self._descriptor = open_for_writing(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
        return self._descriptor

    def _write(self) -> None:
        try:
            while self._unwritten:
                written = os.write(self._open(), self._unwritten)
                self._unwritten = self._unwritten[written:]
        except OSError:
            self.close()
            raise

    def publish(self) -> None:
        if self._dropped:
            self._report_gap()
        if self._descriptor is None:
            return
        try:
            publish(self._descriptor)
        except OSError as error:  # NFS takes writes into its cache, and reports a full disk only now
            self._dropped += self._unpublished
            self._drop_reason = error.strerror or str(error)
        self._unpublished = 0
        with contextlib.suppress(OSError):
            # Closing writes nothing back on Lustre. This starts that, and unlike fsync it does not wait for a disk.
            os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)

    def close(self) -> None:
        descriptor = self._descriptor
        self._descriptor = None
        if descriptor is not None:
            with contextlib.suppress(OSError):
                os.close(descriptor)


class RankLog:
    """A pipe that ends in the file at `path`. No method waits for the file system, except that `flush` awaits it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._reading_end, self._writing_end = os.pipe()
        os.set_blocking(self._reading_end, False)
        self._changed = threading.Condition()  # guards the reads of the pipe, and what follows
        self._buffer = bytearray()  # includes what is being written
        self._has_ended = False  # no process can write to the pipe any more
        self._flushed: Future[None] | None = None  # a request that the writer has not taken yet
        self._stalled_until = 0.0
        self.closed = _running_future()
        """Done when the pipe has ended and everything is written."""

    def start(self) -> None:
        for loop in (self._read_loop, self._write_loop):
            threading.Thread(target=loop, name="log", daemon=True).start()

    def fileno(self) -> int:
        """Returns the end of the pipe that processes write to, until `release`."""
        return self._writing_end

    def release(self) -> None:
        """Lets the log close when its last process has exited."""
        os.close(self._writing_end)

    @property
    def has_writers(self) -> bool:
        """Whether a process still has the pipe open. This one does until `release`."""
        with self._changed:
            if self._has_ended:
                return False
            poller = select.poll()
            poller.register(self._reading_end, select.POLLHUP)
            return not poller.poll(0)

    def add(self, line: str) -> None:
        """Appends a line after all that has been printed so far."""
        with self._changed:
            self._read()
            self._buffer += f"{line}\n".encode(errors="replace")
            self._changed.notify_all()

    async def flush(self) -> None:
        """Returns when other nodes can read all that has been printed so far."""
        with self._changed:
            self._read()
            self._flushed = self._flushed or _running_future()
            done = self.closed if self._has_ended else self._flushed
            self._changed.notify_all()
        await asyncio.wrap_future(done)

    def stall(self, seconds: float) -> None:
        """Injects the fault `slow-fs`."""
        self._stalled_until = time.monotonic() + seconds

    def _read(self) -> None:
        if not self._has_ended:
            with contextlib.suppress(BlockingIOError):
                data = os.read(self._reading_end, READ_BYTES)
                self._buffer += data
                self._has_ended = not data

    def _read_loop(self) -> None:
        poller = select.poll()
        poller.register(self._reading_end, select.POLLIN)
        while not self._has_ended:
            poller.poll()
            with self._changed:
                self._changed.wait_for(lambda: len(self._buffer) < BUFFER_BYTES)
                self._read()
                self._changed.notify_all()
        os.close(self._reading_end)

    def _write_loop(self) -> None:
        file = LogFile(self.path)
        publish_at: float | None = None
        is_last = False
        while not is_last:
            timeout = None if publish_at is None else publish_at - time.monotonic()
            with self._changed:
                self._changed.wait_for(lambda: self._buffer or self._flushed or self._has_ended, timeout)
                data = bytes(self._buffer)
                flushed = self._flushed
                self._flushed = None
                is_last = self._has_ended
            if data:
                self._append(file, data)
                publish_at = publish_at or time.monotonic() + PUBLISH_INTERVAL
            is_due = publish_at is not None and time.monotonic() >= publish_at
            if is_due or flushed or is_last:
                file.publish()
                publish_at = None
            if flushed:
                flushed.set_result(None)
        file.close()
        self.closed.set_result(None)

    def _append(self, file: LogFile, data: bytes) -> None:
        if (stall := self._stalled_until - time.monotonic()) > 0:
            time.sleep(stall)
        file.append(data)
        with self._changed:
            del self._buffer[: len(data)]
            self._changed.notify_all()


def _running_future() -> Future[None]:
    """Returns a future that a waiter's timeout does not cancel for the others."""
    future: Future[None] = Future()
    future.set_running_or_notify_cancel()
    return future


class RankLogs:
    """The logs of a node. One stays open for as long as a process writes to it, even after its attempt."""

    def __init__(self) -> None:
        self._current: dict[Path, RankLog] = {}
        self._released: list[RankLog] = []

    def create(self, path: Path) -> RankLog:
        """Returns a new log, which the caller must start."""
        raise_open_file_limit(len(self._current) + 1)
        self._current[path] = RankLog(path)
        return self._current[path]

    def of(self, path: Path) -> RankLog:
        """Returns the log of this file, which is created if necessary."""
        if path not in self._current:
            self.create(path).start()
        return self._current[path]

    def release(self, path: Path | None = None) -> None:
        """Says that no further process will be started with this log, or by default with any so far."""
        self._released = [log for log in self._released if not log.closed.done()]
        for each in [path] if path else list(self._current):
            log = self._current.pop(each)
            log.release()
            self._released.append(log)

    async def flush(self) -> None:
        await asyncio.gather(*(log.flush() for log in (*self._released, *self._current.values())))

    def stall(self, seconds: float) -> None:
        for log in self._current.values():
            log.stall(seconds)
