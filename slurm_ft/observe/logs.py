"""Finds, prints and follows the logs of ranks, and extracts their stack dumps.

Logs are handled as bytes because ranks may write invalid UTF-8. Only complete lines are printed until a log ends, so
the output of different ranks never mixes within a line. When several logs are shown, each line starts with its replica
and rank: `2/0 |`, or `2/0 (trainers) |` in a Monarch job.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import BinaryIO

from slurm_ft.core.roles import role_of, with_role
from slurm_ft.errors import RunFolderError, UsageError
from slurm_ft.observe.text import selected
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup
from slurm_ft.util.files import read_log

TARGET = re.compile(r"(?P<replicas>[\d,-]+)(?:/(?P<rank>\d{1,6}))?")
POLL_SECONDS = 0.2
BLOCK = 1 << 16
MAX_LINE_BYTES = 1 << 20
"""Longer lines are split, because a progress bar may never write a newline."""
NO_STACKS = (
    "No stack dumps found. Ranks write one when slurm-ft detects a hang or when",
    "the Python interpreter crashes.",
    "",
    "For a rank's current stack, run this on its node: py-spy dump --pid PID",
)
STACK_HEADER = re.compile(r"(Current thread|Thread) (0x)?[0-9a-f]+ .*|Process \d+: .*|Python v\d.*")
"""Matches the header of a thread or process in the output of faulthandler and py-spy."""
STACK_SEARCH_BYTES = 1 << 20


@dataclass(frozen=True)
class LogTarget:
    """Selects logs. None means all replicas, all ranks and the latest attempt, respectively."""

    replicas: frozenset[int] | None = None
    rank: int | None = None
    attempt: int | None = None

    @property
    def is_one_rank(self) -> bool:
        return self.rank is not None and self.replicas is not None and len(self.replicas) == 1

    @staticmethod
    def parse(text: str | None, attempt: int | None = None) -> LogTarget:
        """Parses `2`, `2/0`, `1,3-5` or `1-3/0`. Raises UsageError for anything else."""
        if text is None:
            return LogTarget(attempt=attempt)
        match = TARGET.fullmatch(text)
        if match is None:
            raise UsageError(f"invalid log selector `{text}`", "use REPLICA[/RANK], such as 2, 2/0 or 1,3-5/0")
        rank = match["rank"]
        return LogTarget(selected(match["replicas"]), None if rank is None else int(rank), attempt)


@dataclass(frozen=True, order=True)
class Log:
    """The log file of one rank in one attempt."""

    replica: int
    attempt: int
    rank: int
    path: Path

    def label(self, roles: Sequence[str] = ()) -> bytes:
        return with_role(f"{self.replica}/{self.rank}", role_of(roles, self.replica)).encode() + b" | "


def available(paths: RunPaths, target: LogTarget | None = None) -> list[Log]:
    """Returns the logs of all attempts, sorted by replica, attempt and rank. `target` limits the replicas and ranks."""
    target = target or LogTarget()
    replicas = ["*"] if target.replicas is None else target.replicas
    patterns = (f"{replica}/attempt_*/{'*' if target.rank is None else target.rank}.log" for replica in replicas)
    logs = []
    for path in (path for pattern in patterns for path in lookup.glob(paths.root / "replicas", pattern)):
        replica = path.parent.parent.name
        attempt = path.parent.name.removeprefix("attempt_")
        rank = path.stem
        if replica.isdigit() and attempt.isdigit() and rank.isdigit():
            logs.append(Log(int(replica), int(attempt), int(rank), path))
    return sorted(logs)


def choose(logs: list[Log], target: LogTarget) -> list[Log]:
    """Returns the logs that match `target`, by default from each replica's latest attempt."""
    wanted = [log for log in logs if target.replicas is None or log.replica in target.replicas]
    wanted = [log for log in wanted if target.rank is None or log.rank == target.rank]
    newest = {log.replica: log.attempt for log in sorted(wanted)}
    return [log for log in wanted if log.attempt == (target.attempt or newest[log.replica])]


def find(paths: RunPaths, target: LogTarget) -> list[Log]:
    """Returns the logs that match `target`. Raises RunFolderError, listing the available logs, if none does."""
    logs = available(paths)
    chosen = choose(logs, target)
    if not chosen:
        raise RunFolderError(
            f"there is no log of {_describe_target(target)} in `{paths.root}`", _describe_available(logs)
        )
    return chosen


def _describe_target(target: LogTarget) -> str:
    message = "any replica" if target.replicas is None else f"replica {','.join(map(str, sorted(target.replicas)))}"
    if target.rank is not None:
        message += f", rank {target.rank}"
    return message + (f", attempt {target.attempt}" if target.attempt is not None else "")


def _describe_available(logs: list[Log]) -> str:
    if not logs:
        return "no rank has started yet; see `slurm-ft explain`"
    attempts = {log.replica: log.attempt for log in logs}
    listed = ", ".join(f"{replica} (attempt 1 to {last})" for replica, last in list(attempts.items())[:8])
    more = " and more" if len(attempts) > 8 else ""
    return f"logs exist for replica {listed}{more}; select a rank as REPLICA/RANK, such as 0/1"


# --- reading -------------------------------------------------------------------------------------------------


def tail_position(file: BinaryIO, lines: int | None) -> int:
    """Returns the offset of the last `lines` lines of a file, or 0 if `lines` is None."""
    if lines is None:
        return 0
    position = end = file.seek(0, 2)
    if lines <= 0:
        return end
    remaining = lines
    while position > 0:
        start = max(0, position - BLOCK)
        file.seek(start)
        block = file.read(position - start)
        at = len(block) - 1 if position == end and block.endswith(b"\n") else len(block)
        while (at := block.rfind(b"\n", 0, at)) >= 0:
            remaining -= 1
            if remaining == 0:
                return start + at + 1
        position = start
    return 0


class LogReader:
    """Reads a growing log line by line."""

    def __init__(self, log: Log, lines: int | None = None) -> None:
        self.log = log
        self._lines = lines
        self._position: int | None = None
        self._partial = b""
        self._inode = 0

    def poll(self, last: bool = False) -> Iterator[bytes]:
        """Yields the new complete lines. With `last`, also yields an unterminated final line."""
        try:
            with open(self.log.path, "rb") as file:
                previous = self._inode
                self._inode = os.fstat(file.fileno()).st_ino
                if self._position is None:
                    self._position = tail_position(file, self._lines)
                elif file.seek(0, 2) < self._position or self._inode != previous:  # truncated or replaced
                    self._position = 0
                    self._partial = b""
                file.seek(self._position)
                while block := file.read(BLOCK):
                    self._position += len(block)
                    yield from self._complete_lines(block)
        except OSError:
            pass
        if last and self._partial:
            yield self._partial + b"\n"
            self._partial = b""

    def _complete_lines(self, block: bytes) -> Iterator[bytes]:
        *complete, self._partial = (self._partial + block).split(b"\n")
        for line in complete:
            yield line + b"\n"
        if len(self._partial) > MAX_LINE_BYTES:
            yield self._partial + b"\n"
            self._partial = b""


def show(logs: list[Log], out: BinaryIO, lines: int | None = None, roles: Sequence[str] = ()) -> None:
    """Prints logs one after another, labeling each line if there are several logs."""
    for log in logs:
        for line in LogReader(log, lines).poll(last=True):
            out.write((log.label(roles) if len(logs) > 1 else b"") + line)
    out.flush()


def resolved(log: Log) -> Log:
    """Returns the log with the path that its name links to, if it is a link."""
    try:
        return replace(log, path=log.path.parent / log.path.readlink())
    except OSError:  # not a link
        return log


def follow(
    paths: RunPaths,
    target: LogTarget,
    out: BinaryIO,
    until: Callable[[], bool],
    *,
    lines: int | None = None,
    wait: Callable[[float], None] = time.sleep,
    notify: Callable[[str], None] = lambda message: None,
    roles: Sequence[str] = (),
) -> None:
    """Prints new log lines, switching to new attempts as they start, until `until` returns True.

    `lines` limits the initial output from existing logs. If `target` can match several ranks, lines are labeled from
    the start, since more logs may appear later.
    """
    readers: dict[Path, LogReader] = {}
    labeled = not target.is_one_rank
    first = True
    while True:
        last = until()
        # A wrapper script's log is linked under another rank number once its launcher starts.
        chosen = [resolved(log) for log in choose(available(paths), target)]
        for log in chosen:
            if log.path not in readers:
                readers[log.path] = LogReader(log, lines if first else None)
                replica = with_role(log.replica, role_of(roles, log.replica))
                notify(f"following replica {replica} rank {log.rank}, attempt {log.attempt}")
            readers[log.path].log = log
        current = {log.path for log in chosen}
        attempts = {log.path.parent for log in chosen}
        for reader in list(readers.values()):
            superseded = reader.log.path.parent not in attempts
            if not superseded and reader.log.path not in current:
                continue
            for line in reader.poll(last or superseded):
                out.write((reader.log.label(roles) if labeled else b"") + line)
            if superseded:
                del readers[reader.log.path]
        out.flush()
        first = False
        if last:
            return
        wait(POLL_SECONDS)


def newest_stacks(paths: RunPaths, replica: int) -> list[str]:
    """Returns the latest stack dump of each of a replica's ranks, each under a heading."""
    own_logs = [log for log in available(paths) if log.replica == replica]
    by_rank: dict[int, list[str]] = {}
    for log in reversed(own_logs):
        if log.rank in by_rank:
            continue
        dump = last_stacks(read_log(log.path, -STACK_SEARCH_BYTES).splitlines())
        if dump:
            by_rank[log.rank] = [f"rank {log.rank}, attempt {log.attempt}:", *dump, ""]
    return [line for rank in sorted(by_rank) for line in by_rank[rank]]


def last_stacks(lines: Sequence[str]) -> list[str]:
    """Returns the last stack dump in `lines`, or an empty list."""
    dump: list[str] = []
    is_in_dump = False
    for line in lines:
        if is_in_dump and continues_dump(line):
            dump.append(line)
        elif STACK_HEADER.fullmatch(line):
            dump = [line]
            is_in_dump = True
        else:
            is_in_dump = False
    return dump


def continues_dump(line: str) -> bool:
    """Returns whether a line may be a part of a stack dump: a blank line, a frame or a header."""
    return not line or line.startswith("  ") or STACK_HEADER.fullmatch(line) is not None
