"""The shared directory of records: `<uid>/<YYYY-MM>/<DD>-<session>.json`.

All users can write to the directory, but its sticky bit keeps them out of each other's folders. A record counts only if
the file and its two folders have the same owner, and nobody else can write them. That rules out
links to another user's records, and says whose record it is. Each user has a daily allowance, and readers take turns
among the users, so that one who floods the directory crowds out only their own records.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import os
import re
import stat
import tempfile
import time
from collections import Counter, deque
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date, timedelta
from pathlib import Path

from slurm_ft.errors import UsageError
from slurm_ft.node_records.record import DAY, ID, Record, parse
from slurm_ft.util import lookup
from slurm_ft.util.files import write_atomic

USER_FOLDER = re.compile(r"([0-9]{1,10})(?:\.\w+)?")
"""A user ID. It gets a random suffix if somebody else has taken the plain name."""
MONTH_FOLDER = re.compile(r"[0-9]{4}-[0-9]{2}")
RECORD_FILE = re.compile(rf"[0-9]{{2}}-{ID.pattern}\.json")
FOLDER_MODE = 0o755
FOREIGN_WRITE = stat.S_IWGRP | stat.S_IWOTH
EPOCH = date(1970, 1, 1)
SUBORDINATE_IDS = Path("/etc/subuid")

MAX_BYTES = 512 * 1024
MAX_FOLDERS_PER_USER = 4
MAX_MONTHS = 240
MAX_FILES_PER_MONTH = 20_000
CLOCK_SKEW = 600
"""Seconds by which a record may end in the future."""


@dataclass
class Allowance:
    """What is left to read of one user's records of one day."""

    files: int = 2000
    size: int = 4 * 1024 * 1024
    failures: int = 2000

    @property
    def is_exceeded(self) -> bool:
        return min(self.files, self.size, self.failures) < 0


@functools.lru_cache(maxsize=1024)
def day_name(day: int) -> str:
    return (EPOCH + timedelta(days=day)).isoformat()


def check_directory(directory: Path) -> None:
    """Raises UsageError if the directory is missing, or lets users remove each other's folders."""
    try:
        mode = directory.stat().st_mode
    except OSError as error:
        problem = f"cannot be used: {error.strerror}"
    else:
        if not stat.S_ISDIR(mode):
            problem = "is a file"
        elif mode & FOREIGN_WRITE and not mode & stat.S_ISVTX:
            problem = "lets users remove each other's records"
        else:
            return
    raise UsageError(
        f"the directory of node records `{directory}` {problem}", f"set it up with `install -d -m 1777 {directory}`"
    )


def _is_sealed(status: os.stat_result, owner: int) -> bool:
    """Returns whether only `owner` can have written this file or folder."""
    return status.st_uid == owner and not status.st_mode & FOREIGN_WRITE


def _is_folder_of(path: str | Path, owner: int) -> bool:
    try:
        status = os.lstat(path)
    except OSError:
        return False
    return stat.S_ISDIR(status.st_mode) and _is_sealed(status, owner)


# --- Writing ---------------------------------------------------------------------------------------------------------


def write(directory: Path, session: str, record: Record) -> None:
    """Creates or replaces this session's record of the day. Raises OSError or UsageError."""
    check_directory(directory)
    path = _own_folder(directory) / relative_path(session, record)
    _make_folder(path.parent)
    write_atomic(path, record.to_text())


def relative_path(session: str, record: Record) -> str:
    """Returns the path of a record within its user's folder."""
    month, _, day = day_name(record.day).rpartition("-")
    return f"{month}/{day}-{session}.json"


def _make_folder(path: Path) -> None:
    with contextlib.suppress(FileExistsError):
        path.mkdir(FOLDER_MODE)
        path.chmod(FOLDER_MODE)  # whatever the umask


def _own_folder(directory: Path) -> Path:
    user = os.geteuid()
    plain = directory / str(user)
    _make_folder(plain)
    if _is_folder_of(plain, user):
        return plain
    for folder in sorted(lookup.glob(directory, f"{user}.*")):
        if _is_folder_of(folder, user):
            return folder
    folder = Path(tempfile.mkdtemp(prefix=f"{user}.", dir=directory))
    folder.chmod(FOLDER_MODE)
    if not _is_folder_of(folder, user):
        folder.rmdir()
        raise UsageError(
            f"the file system of `{directory}` does not keep the owners and modes of files",
            "choose another directory for the setting node_records",
        )
    return folder


# --- Reading ---------------------------------------------------------------------------------------------------------


class RecordReader:
    """Reads the records of the days between the Unix times `since` and `until`.

    Attributes:
        ignored: For each user, how many files were not valid records, or exceeded the allowance.
    """

    def __init__(self, directory: Path, since: float, until: float) -> None:
        self._directory = directory
        self._latest = int(time.time()) + CLOCK_SKEW
        self._first_day = day_name(max(0, int(since // DAY)))
        self._last_day = day_name(int(min(until + CLOCK_SKEW, self._latest) // DAY))
        self.ignored = Counter[int]()

    def read(self, seconds: float = math.inf) -> Iterator[tuple[int, Record]]:
        """Yields each record with its owner, for about `seconds` at most. Raises UsageError."""
        deadline = time.monotonic() + seconds
        check_directory(self._directory)
        turns = deque((user, self._read_user(user, folders)) for user, folders in self._user_folders().items())
        while turns and time.monotonic() < deadline:
            user, records = turns.popleft()
            for record in itertools.islice(records, 1):
                turns.append((user, records))
                if record is not None:
                    yield user, record

    def _user_folders(self) -> dict[int, list[str]]:
        try:
            names = os.listdir(self._directory)
        except OSError as error:
            raise UsageError(
                f"the directory of node records `{self._directory}` cannot be read: {error.strerror}",
                "ask your administrator, or use `slurm-ft nodes --own`",
            ) from None
        subordinate = _subordinate_ids()
        folders: dict[int, list[str]] = {}
        for name in sorted(names):
            match = USER_FOLDER.fullmatch(name)
            if match is None:
                continue
            user = int(match[1])
            path = f"{self._directory}/{name}"
            has_room = len(folders.get(user, ())) < MAX_FOLDERS_PER_USER
            if has_room and _is_folder_of(path, user) and not any(user in ids for ids in subordinate):
                folders.setdefault(user, []).append(path)
        return folders

    def _read_user(self, user: int, folders: list[str]) -> Iterator[Record | None]:
        """Yields a user's records, newest day first. Yields None after work without a result, to end the turn."""
        months = {name for folder in folders for name in _list(folder, MAX_MONTHS) if MONTH_FOLDER.fullmatch(name)}
        for month in sorted(months, reverse=True):
            if not self._first_day[: len(month)] <= month <= self._last_day:
                continue
            # By name, so that a session that has written to two folders counts once.
            paths = {
                name: f"{folder}/{month}/{name}"
                for folder in folders
                if _is_folder_of(f"{folder}/{month}", user)
                for name in _list(f"{folder}/{month}", MAX_FILES_PER_MONTH)
                if RECORD_FILE.fullmatch(name)
            }
            yield None
            for day, names in itertools.groupby(sorted(paths, reverse=True), key=lambda name: name.partition("-")[0]):
                if self._first_day <= f"{month}-{day}" <= self._last_day:
                    yield from self._read_day(user, f"{month}-{day}", [paths[name] for name in names])

    def _read_day(self, user: int, day: str, paths: list[str]) -> Iterator[Record | None]:
        allowance = Allowance()
        for number, path in enumerate(paths):
            record = self._read_record(path, user, day, allowance)
            if allowance.is_exceeded:
                self.ignored[user] += len(paths) - number
                return
            if record is None:
                self.ignored[user] += 1
            yield record

    def _read_record(self, path: str, user: int, day: str, allowance: Allowance) -> Record | None:
        allowance.files -= 1
        try:
            content = _read_file(path, user)
            allowance.size -= len(content)
            record = parse(content)
        except (OSError, ValueError):
            return None
        allowance.failures -= len(record.failures)
        return record if day_name(record.day) == day and record.end <= self._latest else None


def _list(folder: str, limit: int) -> list[str]:
    try:
        with os.scandir(folder) as entries:
            return [entry.name for entry in itertools.islice(entries, limit)]
    except OSError:
        return []


def _read_file(path: str, owner: int) -> bytes:
    """Raises OSError unless this is a small regular file of `owner`. Checks the open file, because its owner can swap
    the path at any time. O_NONBLOCK keeps a FIFO or a file lease from blocking the reader."""
    descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY)
    try:
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode) or not _is_sealed(status, owner) or status.st_size > MAX_BYTES:
            raise OSError("not a record")
        return os.read(descriptor, status.st_size)
    finally:
        os.close(descriptor)


def _subordinate_ids() -> list[range]:
    """Returns the user IDs that rootless containers use. With them, one user could pose as several."""
    try:
        text = SUBORDINATE_IDS.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return []
    ranges = re.findall(r"^[^:#\n]+:([0-9]+):([0-9]+)$", text, re.MULTILINE)
    return [range(int(first), int(first) + int(count)) for first, count in ranges]
