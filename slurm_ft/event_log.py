"""Reads and writes `events.jsonl`, the append-only event log of a run."""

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
from slurm_ft.files import write_atomic
from slurm_ft.storage import LineFile


class Clock:
    """Seconds since the epoch that never run backwards: the wall clock once, the monotonic one since."""

    def __init__(self) -> None:
        self._offset = time.time() - time.monotonic()

    def not_before(self, t: float) -> None:
        """Go on from `t` at least: the wall clock may have gone back since then, or be another host's."""
        self._offset = max(self._offset, t - time.monotonic())

    def __call__(self) -> float:
        return self._offset + time.monotonic()


class EventLog:
    """The one writer of an event log.

    What cannot be written is kept in memory and written later, in order. A write may block: the controller
    writes in a thread (controller/event_writer.py).
    """

    def __init__(self, path: Path) -> None:
        self._file = LineFile(path)
        self.before_write: Callable[[], None] = lambda: None

    def append(self, *events: Event) -> OSError | None:
        return self.extend(event.to_line() for event in events)

    def extend(self, lines: Iterable[str]) -> OSError | None:
        """Write these after what still waits; gives the error that kept some of it from being written."""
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
        """Is everything written, to the end of the last line?"""
        return self._file.pending in (b"", b"\n")

    def close(self) -> None:
        self.append()
        self._file.close()


def read(path: Path) -> Iterator[Event]:
    """The events of a log, in order. A missing file is an empty log."""
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            yield from parse(file)
    except FileNotFoundError:
        return


def read_expanded(path: Path) -> Iterator[Event]:
    """Yields the events of a log, with one event for each commit and phase."""
    return expand(read(path))


def log_size(path: Path) -> int:
    """How many bytes of a log are there, 0 where there is none."""
    try:
        return path.stat().st_size
    except OSError:
        return 0


def _is_an_object(line: bytes) -> bool:
    try:
        return isinstance(json.loads(line), dict)
    except ValueError:
        return not line.strip()  # a writer ends the line that the one before it has left unfinished


CHUNK_BYTES = 1 << 20
"""Bytes of a log that are read at once, about."""


def read_before(path: Path, position: int) -> list[Event]:
    """The last events that stand before this position, those of one PIECE."""
    try:
        with open(path, "rb") as file:
            file.seek(max(0, position - CHUNK_BYTES))
            return list(parse(file.read(min(CHUNK_BYTES, position)).decode("utf-8", errors="replace").splitlines()))
    except FileNotFoundError:
        return []


def last_timestamp(path: Path) -> float:
    """The time of the newest event that a log ends with; 0 for an empty one."""
    return max((event.t for event in Follower(path, max(0, log_size(path) - CHUNK_BYTES)).stream()), default=0.0)


class Follower:
    """Reads what was added to a growing log since the last call; keeps a half-written line for later."""

    def __init__(self, path: Path, position: int = 0, epoch: int = 0, damaged: int = 0) -> None:
        """`position` in bytes: what stands before it is passed over. `epoch` is the highest there, and `damaged` how
        many lines could not be read."""
        self._path = path
        self.position, self.damaged = position, damaged
        self._fence = Fence(epoch)

    @property
    def epoch(self) -> int:
        """The highest so far."""
        return self._fence.epoch

    @staticmethod
    def from_now(path: Path) -> Follower:
        """One that passes over what is there already. A log of days takes a minute to read."""
        return Follower(path, log_size(path))

    def poll(self) -> list[Event]:
        return list(self.stream())

    def stream(self) -> Iterator[Event]:
        """The same, read in pieces: a log of days is not held in memory."""
        while lines := self._lines():
            for line in lines:
                event = Event.from_line(line.decode("utf-8", errors="replace"))
                if event is None:
                    self.damaged += not _is_an_object(line)  # or it is of a newer version's kind
                elif self._fence.admits(event):
                    yield event

    def _lines(self) -> list[bytes]:
        try:
            with open(self._path, "rb") as file:
                file.seek(self.position)
                lines = file.readlines(CHUNK_BYTES)
        except FileNotFoundError:
            return []
        if lines and not lines[-1].endswith(b"\n"):
            lines.pop()
        self.position += sum(map(len, lines))
        return lines


# --- a long log, and what was made of it ---------------------------------------------------------------------------


SNAPSHOT_MIN_BYTES = 1 << 20
"""Bytes of a log that are rather kept than read again."""
SNAPSHOT_INTERVAL = 3600.0
"""Seconds between two readings of a log that grows, on behalf of those who will read it."""


class Fold(Protocol):
    """Something that is made of events, one after the other."""

    def catch_up(self, log: Follower) -> None:
        """Take in what the log has more by now."""


F = TypeVar("F", bound=Fold)


def fold_cached(fold: F, log: Path, kept: Path) -> tuple[F, Follower]:
    """A new fold once it has read this log, by the snapshot `kept` as far as there is one; and what reads on.

    A snapshot counts for the very log and the very code that it was made from: it names a checksum of both. It is a
    pickle, so it lies in the run's secret folder, where its owner alone can write, and one that is not ours is not
    opened. Whatever is wrong with it, the log is read from its beginning.
    """
    code = _code_of(fold)
    found, follower = _load(log, kept, code) or (fold, Follower(log))
    assert isinstance(found, type(fold))
    known = follower.position
    found.catch_up(follower)
    if follower.position - known >= SNAPSHOT_MIN_BYTES:
        with contextlib.suppress(OSError):  # no such folder, or a full disk
            if kept.parent.stat().st_uid == os.getuid():
                _store(found, follower, log, kept, code)
    return found, follower


def _store(fold: Fold, follower: Follower, log: Path, kept: Path, code: str) -> None:
    where = follower.position, _checksum(log, follower.position), follower.epoch, follower.damaged
    about = " ".join(map(str, (code, *where))) + "\n"
    write_atomic(kept, about.encode() + pickle.dumps(fold, pickle.HIGHEST_PROTOCOL), 0o600)


def _load(log: Path, kept: Path, code: str) -> tuple[Fold, Follower] | None:
    try:
        with open(kept, "rb") as file:
            about = os.fstat(file.fileno())
            if about.st_uid != os.getuid() or about.st_mode & 0o022:
                return None
            made_by, *numbers = file.readline().decode().split()
            position, checksum, epoch, damaged = map(int, numbers)
            if made_by != code or checksum != _checksum(log, position):
                return None
            return pickle.load(file), Follower(log, position, epoch, damaged)
    except Exception:  # a damaged pickle may raise anything
        return None


def _checksum(log: Path, size: int) -> int:
    """Of the first so many bytes; -1 where there are fewer."""
    found = 0
    with open(log, "rb") as file:
        while size and (piece := file.read(min(size, 1 << 20))):
            found, size = zlib.crc32(piece, found), size - len(piece)
    return -1 if size else found


def _code_of(fold: Fold) -> str:
    """Stands for the code that makes a fold: that of this package, and of its own."""
    folders = {Path(core.__file__).parent, Path(str(sys.modules[type(fold).__module__].__file__)).parent}
    found = hashlib.sha256(sys.version.encode() + Path(__file__).read_bytes())
    for file in sorted(file for folder in folders for file in folder.glob("*.py")):
        found.update(file.read_bytes())
    return found.hexdigest()
