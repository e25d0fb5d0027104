"""Reads and writes `events.jsonl`, the append-only event log of a run.

A line that a crash has truncated stays in the file: the next writer starts a new line, and readers skip invalid JSON.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import pickle
import sys
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Protocol, TypeVar

from slurm_ft import core
from slurm_ft.core.commits import expand
from slurm_ft.core.events import Event, Fence, parse
from slurm_ft.util import lookup, private
from slurm_ft.util.coherence import current_stat, refreshed
from slurm_ft.util.storage import LineFile


class Clock:
    """Unix time that never runs backwards: reads the wall clock once and then follows the monotonic clock."""

    def __init__(self) -> None:
        self._offset = time.time() - time.monotonic()

    def not_before(self, t: float) -> None:
        """Advances the clock to at least `t`, which may come from another node or from before a clock adjustment."""
        self._offset = max(self._offset, t - time.monotonic())

    def __call__(self) -> float:
        return self._offset + time.monotonic()


class EventLog:
    """The single writer of an event log.

    Lines that cannot be written stay in memory and are retried in order. A write may block, so the controller writes
    from a thread (controller/recorder.py). Fault injection sets `before_write` to fail or block writes.
    """

    def __init__(self, path: Path) -> None:
        self._file = LineFile(path)
        self.before_write: Callable[[], None] = lambda: None

    def append(self, *events: Event) -> OSError | None:
        return self.extend(event.to_line() for event in events)

    def extend(self, lines: Iterable[str]) -> OSError | None:
        """Writes any pending lines and then these. Returns the error if some data remains unwritten."""
        self._file.pending += "".join(lines).encode()
        try:
            if self._file.pending:
                self.before_write()
                self._file.flush()
        except OSError as error:
            return error
        return None

    @property
    def flushed(self) -> bool:
        """Whether all lines have been written completely."""
        return self._file.pending in (b"", b"\n")

    def close(self) -> None:
        self.append()
        self._file.close()


def read(path: Path) -> Iterator[Event]:
    """Yields the events of a log in order. A missing file counts as empty."""
    try:
        with open(refreshed(path), encoding="utf-8", errors="replace") as file:
            yield from parse(file)
    except FileNotFoundError:
        return


def read_expanded(path: Path) -> Iterator[Event]:
    """Yields the events of a log, with one event for each commit and phase."""
    return expand(read(path))


def log_size(path: Path) -> int:
    """Returns the size of a log in bytes, or 0 if it is missing."""
    try:
        return current_stat(path).st_size
    except OSError:
        return 0


def _is_an_object(line: bytes) -> bool:
    try:
        return isinstance(json.loads(line), dict)
    except ValueError:
        return not line.strip()  # a new writer may leave an empty line


CHUNK_BYTES = 1 << 20


def read_before(path: Path, position: int) -> list[Event]:
    """Returns the events in the CHUNK_BYTES before this byte offset."""
    try:
        with open(path, "rb") as file:
            file.seek(max(0, position - CHUNK_BYTES))
            chunk = file.read(min(CHUNK_BYTES, position))
    except FileNotFoundError:
        return []
    return list(parse(chunk.decode("utf-8", errors="replace").splitlines()))


def last_timestamp(path: Path) -> float:
    """Returns the latest timestamp near the end of a log, or 0 if the log is empty."""
    tail = Follower(path, max(0, log_size(path) - CHUNK_BYTES))
    return max((event.t for event in tail.stream()), default=0.0)


class Follower:
    """Reads a growing log incrementally. An incomplete last line is left for the next read."""

    def __init__(self, path: Path, position: int = 0, epoch: int = 0, damaged: int = 0) -> None:
        """Starts at byte offset `position`.

        `epoch` is the highest epoch before that offset, and `damaged` the number of corrupt lines before it.
        """
        self._path = path
        self.position = position
        self.damaged = damaged
        self._fence = Fence(epoch)

    @property
    def epoch(self) -> int:
        """The highest epoch read so far."""
        return self._fence.epoch

    @staticmethod
    def from_now(path: Path) -> Follower:
        """Returns a follower that skips the existing events, which can take a minute to read."""
        return Follower(path, log_size(path))

    def poll(self) -> list[Event]:
        return list(self.stream())

    def stream(self) -> Iterator[Event]:
        """Yields the events added since the last read, with only one chunk in memory at a time."""
        while lines := self._consume_lines():
            for line in lines:
                event = Event.from_line(line.decode("utf-8", errors="replace"))
                if event is None:
                    if not _is_an_object(line):  # an unknown kind of event is not corruption
                        self.damaged += 1
                elif self._fence.admits(event):
                    yield event

    def _consume_lines(self) -> list[bytes]:
        """Returns the next chunk of complete lines, and advances `position` past them."""
        try:
            with open(refreshed(self._path), "rb") as file:
                file.seek(self.position)
                lines = file.readlines(CHUNK_BYTES)
        except FileNotFoundError:
            return []
        if lines and not lines[-1].endswith(b"\n"):
            lines.pop()
        self.position += sum(map(len, lines))
        return lines


# --- Caches, which avoid replaying a long log -----------------------------------------------------------------------


CACHE_MIN_BYTES = 1 << 20
"""A reader writes a new cache if it had to replay at least this many bytes."""
CACHE_INTERVAL = 3600.0
"""Seconds between cache updates during a run."""


class Fold(Protocol):
    """State that is built by applying events in order."""

    def catch_up(self, log: Follower) -> None:
        """Applies the events added since the last call."""


F = TypeVar("F", bound=Fold)


def fold_cached(fold: F, log: Path, cache: Path) -> tuple[F, Follower]:
    """Replays a log, starting from `cache` if that is valid. Returns the fold and a follower at the log's end.

    A cache is valid only if its checksums match both the log and the current code. Because it is a pickle, it is
    stored in the run's secret directory and loaded only if no other user could have written it. Without a valid
    cache, the whole log is replayed into `fold`, which must be empty.
    """
    code = _source_hash(fold)
    cached = _load(log, cache, code)
    result, follower = (fold, Follower(log)) if cached is None else cached
    assert isinstance(result, type(fold))
    start = follower.position
    result.catch_up(follower)
    if follower.position - start >= CACHE_MIN_BYTES:
        with contextlib.suppress(OSError):  # missing directory or full disk
            if cache.parent.stat().st_uid == os.getuid():
                _store(result, follower, log, cache, code)
    return result, follower


def _store(fold: Fold, follower: Follower, log: Path, cache: Path, code: str) -> None:
    checksum = _checksum(log, follower.position)
    header = f"{code} {follower.position} {checksum} {follower.epoch} {follower.damaged}\n"
    private.write(cache, header.encode() + pickle.dumps(fold, pickle.HIGHEST_PROTOCOL))


def _load(log: Path, cache: Path, code: str) -> tuple[Fold, Follower] | None:
    try:
        with private.open_checked(cache) as file:
            stored_code, *numbers = file.readline().decode().split()
            position, checksum, epoch, damaged = map(int, numbers)
            if stored_code != code or checksum != _checksum(log, position):
                return None
            return pickle.load(file), Follower(log, position, epoch, damaged)
    except Exception:  # a damaged pickle may raise anything
        return None


def _checksum(log: Path, size: int) -> int:
    """Returns the CRC-32 of the first `size` bytes, or -1 if the file is shorter."""
    crc = 0
    with open(log, "rb") as file:
        while size:
            chunk = file.read(min(size, 1 << 20))
            if not chunk:
                return -1
            crc = zlib.crc32(chunk, crc)
            size -= len(chunk)
    return crc


def _source_hash(fold: Fold) -> str:
    """Returns a hash of the Python version and the source of this module, the core and the fold's package."""
    fold_module = sys.modules[type(fold).__module__]
    directories = {Path(core.__file__).parent, Path(str(fold_module.__file__)).parent}
    digest = hashlib.sha256(sys.version.encode() + Path(__file__).read_bytes())
    for file in sorted(file for directory in directories for file in lookup.glob(directory, "*.py")):
        digest.update(file.read_bytes())
    return digest.hexdigest()
