"""The event log of a run: `events.jsonl`, append only, the single source for status and report.

Every line is one `Event` in JSON. What the controller decided is an event like what it saw, so folding the log gives
the state of the run again: that is how a restarted controller, `status` and `report` learn it.

What a deposed controller (slurm_ft/lease.py) still wrote after the first event of a higher epoch did not happen: all
readers drop it (`Fence`). A line cut off by a crash stays where it is; the next writer starts a new line, and readers
pass over what is not JSON.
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
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any, Protocol, TypeVar

from slurm_ft.files import write_atomic
from slurm_ft.storage import LineFile

T = TypeVar("T")


def changed(value: T, **fields: object) -> T:
    """A frozen dataclass with other values in these fields, for what every line of a log changes:
    `dataclasses.replace` takes ten times as long."""
    after = object.__new__(type(value))
    after.__dict__.update(value.__dict__, **fields)
    return after


class Kind(StrEnum):
    """What can happen. The first group moves a replica; the others are facts for people and reports."""

    STEP_LAUNCHED = "step_launched"
    AGENT_JOINED = "agent_joined"
    RANKS_STARTED = "ranks_started"
    PROGRESSED = "progressed"
    RANK_FAILED = "rank_failed"
    RANK_DONE = "rank_done"
    CLEARING = "clearing"
    AGENT_CLEARED = "agent_cleared"
    AGENT_LOST = "agent_lost"
    AGENT_UNREACHABLE = "agent_unreachable"
    AGENT_RECONNECTED = "agent_reconnected"
    STEP_ENDING = "step_ending"
    STEP_EXITED = "step_exited"
    HOST_REPLACED = "host_replaced"
    DELAYED = "delayed"
    PARKED = "parked"
    HOST_RETURNED = "host_returned"
    HOST_REMOVED = "host_removed"
    HOST_UNFIT = "host_unfit"
    HOST_FIT = "host_fit"
    HOST_SLOW = "host_slow"
    HOST_STEADY = "host_steady"

    HEAD_STARTED = "head_started"
    RUN_STARTED = "run_started"
    CONTROLLER_STARTED = "controller_started"
    ADOPTED = "adopted"
    STOP_REQUESTED = "stop_requested"
    QUORUM_LOWERED = "quorum_lowered"
    RUN_ENDED = "run_ended"
    SAVE_REQUESTED = "save_requested"
    SAVE_ASKED = "save_asked"
    SAVED = "saved"
    SAVE_ENDED = "save_ended"
    CHECKPOINT_STARTED = "checkpoint_started"
    CHECKPOINT_ENDED = "checkpoint_ended"

    PHASE = "phase"
    PHASES = "phases"
    QUORUM = "quorum"
    COMMIT = "commit"
    COMMITS = "commits"
    PROGRESS = "progress"
    TORCHFT_ERROR = "torchft_error"
    MEMBER = "member"
    SURVIVORS_TOLD = "survivors_told"
    SEPARATE = "separate"
    WEIGHTS = "weights"
    INJECTED = "injected"
    KEEPER = "keeper"
    NOTE = "note"


@dataclass(frozen=True)
class Event:
    """One thing that happened at time `t` (seconds since 1970, by a clock that never runs backwards), told by the head
    of an epoch."""

    t: float
    kind: Kind
    replica: int | None = None
    data: Mapping[str, Any] = field(default_factory=dict)
    epoch: int = 0

    def to_line(self) -> str:
        value: dict[str, Any] = {"t": round(self.t, 6), "event": str(self.kind)}
        if self.replica is not None:
            value["replica"] = self.replica
        if self.epoch:
            value["epoch"] = self.epoch
        return json.dumps(value | dict(self.data), separators=(",", ":")) + "\n"

    @staticmethod
    def from_line(line: str) -> Event | None:
        """The event on a line, or None for a line that is damaged or of a newer version's kind."""
        try:
            value = json.loads(line)
            kind = Kind(value.pop("event"))
            epoch = int(value.pop("epoch", 0))
            return Event(float(value.pop("t")), kind, value.pop("replica", None), value, epoch)
        except (ValueError, KeyError, AttributeError, TypeError):
            return None


class Fence:
    """Lets through what counts: nothing of an epoch after a higher one has begun."""

    def __init__(self, epoch: int = 0) -> None:
        self.epoch = epoch

    def admits(self, event: Event) -> bool:
        self.epoch = max(self.epoch, event.epoch)
        return event.epoch == self.epoch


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
        self.obstacle: Callable[[], None] = lambda: None

    def append(self, *events: Event) -> OSError | None:
        return self.extend(event.to_line() for event in events)

    def extend(self, lines: Iterable[str]) -> OSError | None:
        """Write these after what still waits; gives the error that kept some of it from being written."""
        self._file.pending += "".join(lines).encode()
        try:
            if self._file.pending:
                self.obstacle()
                self._file.flush()
        except OSError as error:
            return error
        return None

    @property
    def whole(self) -> bool:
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


def parse(lines: Iterable[str], fence: Fence | None = None) -> Iterator[Event]:
    """The events on these lines that count. `fence` knows of the lines before them."""
    fence = fence or Fence()
    for line in lines:
        event = Event.from_line(line)
        if event is not None and fence.admits(event):
            yield event


def written(path: Path) -> int:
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


PIECE = 1 << 20
"""Bytes of a log that are read at once, about."""


def before(path: Path, position: int) -> list[Event]:
    """The last events that stand before this position, those of one PIECE."""
    try:
        with open(path, "rb") as file:
            file.seek(max(0, position - PIECE))
            return list(parse(file.read(min(PIECE, position)).decode("utf-8", errors="replace").splitlines()))
    except FileNotFoundError:
        return []


def newest(path: Path) -> float:
    """The time of the newest event that a log ends with; 0 for an empty one."""
    return max((event.t for event in Follower(path, max(0, written(path) - PIECE)).stream()), default=0.0)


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
        return Follower(path, written(path))

    def news(self) -> list[Event]:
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
                lines = file.readlines(PIECE)
        except FileNotFoundError:
            return []
        if lines and not lines[-1].endswith(b"\n"):
            lines.pop()
        self.position += sum(map(len, lines))
        return lines


# --- a long log, and what was made of it ---------------------------------------------------------------------------


WORTH = 1 << 20
"""Bytes of a log that are rather kept than read again."""
READ_EVERY = 3600.0
"""Seconds between two readings of a log that grows, on behalf of those who will read it."""


class Fold(Protocol):
    """Something that is made of events, one after the other."""

    def read_on(self, log: Follower) -> None:
        """Take in what the log has more by now."""


F = TypeVar("F", bound=Fold)


def by_snapshot(fold: F, log: Path, kept: Path) -> tuple[F, Follower]:
    """A new fold once it has read this log, by the snapshot `kept` as far as there is one; and what reads on.

    A snapshot counts for the very log and the very code that it was made from: it names a checksum of both. It is a
    pickle, so it lies in the run's secret folder, where its owner alone can write, and one that is not ours is not
    opened. Whatever is wrong with it, the log is read from its beginning.
    """
    code = _code_of(fold)
    found, follower = _load(log, kept, code) or (fold, Follower(log))
    assert isinstance(found, type(fold))
    known = follower.position
    found.read_on(follower)
    if follower.position - known >= WORTH:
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
    folders = {Path(__file__).parent, Path(str(sys.modules[type(fold).__module__].__file__)).parent}
    found = hashlib.sha256(sys.version.encode())
    for file in sorted(file for folder in folders for file in folder.glob("*.py")):
        found.update(file.read_bytes())
    return found.hexdigest()


# --- what an event says, although a line may be damaged or of a newer slurm-ft --------------------------------------


def number(data: Mapping[str, Any], name: str) -> float | None:
    """A number in an event, or None when it is missing or something else (NaN counts as something else)."""
    value = data.get(name)
    return value if type(value) is int or (type(value) is float and value == value) else None


def measured(data: Mapping[str, Any], name: str) -> float | None:
    """A measured value, which may well be NaN or infinite: a person must see that a loss is."""
    value = data.get(name)
    return None if isinstance(value, bool) or not isinstance(value, int | float) else float(value)


def whole(data: Mapping[str, Any], name: str) -> int | None:
    value = number(data, name)
    return None if value is None or abs(value) == float("inf") else int(value)


def happened(event: Event) -> float:
    """When it happened where it happened: the controller learnt it `age` seconds later."""
    return event.t - max(0.0, number(event.data, "age") or 0.0)
