"""Reads the output of ranks for the job log: each line once, from all attempts in order.

The job log is a file and is shared with the run's events, so it gets whole lines as a terminal would leave them. The
ranks' own logs keep every byte.
"""

from __future__ import annotations

import contextlib
import math
import re
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from slurm_ft.core.known_errors import LOST_CONTACT, RANK_PREFIX
from slurm_ft.observe import logs
from slurm_ft.observe.logs import continues_dump
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.postmortem import STACKS_FOLLOW
from slurm_ft.util.coherence import current_stat, open_shared

MAX_LINE_BYTES = 1 << 14
BAR_INTERVAL = 30.0
"""Seconds between two lines that show an unfinished progress bar."""
CURSOR_UP = b"\x1b[A"
"""Ends each update of a nested progress bar, which is drawn on a line of its own."""
TRACEBACK = re.compile(rb"(\[rank\d+\]: ?)?Traceback \(most recent call last\):$")
"""The first line of a traceback. It may follow a progress bar, which leaves its line open."""
MAX_TRACEBACK_LINES = 1000
RESUME = re.compile(r"slurm-ft: resuming from the ")


@dataclass
class OutputPosition:
    """How far the output has been read. It can be stored as JSON, so that another process continues from there.

    Attributes:
        attempts: The attempt that is being read, by replica. Earlier ones are complete.
        offsets: The start of the first unread line of these attempts' logs, by path within the run folder.
    """

    attempts: dict[str, int] = field(default_factory=dict)
    offsets: dict[str, int] = field(default_factory=dict)


class _Lines:
    """Splits a growing log into lines, without the text that a progress bar has overwritten."""

    def __init__(self, path: Path, offset: int, now: Callable[[], float]) -> None:
        self.line_start = offset
        self.omissions = Omissions()
        self._path = path
        self._now = now
        self._position = offset
        self._line = b""
        self._omitted = 0
        self._returned = False  # a carriage return came last, so the next text overwrites the line
        self._is_redrawn = False
        self._shown_bar = b""
        self._bar_shown_at = -math.inf

    def poll(self, last: bool) -> Iterator[bytes]:
        """Yields the new lines. With `last`, also an unterminated one."""
        with contextlib.suppress(OSError), open(self._path, "rb", opener=open_shared) as file:
            file.seek(self._position)
            while part := file.readline(logs.BLOCK):
                self._position += len(part)
                self._append(part.removesuffix(b"\n"))
                if part.endswith(b"\n"):
                    yield from self._end_line()
        if last and self._line:
            yield from self._end_line()
        elif self._is_redrawn:
            yield from self._bar()

    def _append(self, data: bytes) -> None:
        text = data.rstrip(b"\r")
        if text:
            if self._returned or b"\r" in text:
                self._clear_line()
                self._is_redrawn = True
            line = self._line + text.rpartition(b"\r")[2]
            self._line = line[:MAX_LINE_BYTES]
            self._omitted += len(line) - len(self._line)
        if data:
            self._returned = data.endswith(b"\r")

    def _end_line(self) -> Iterator[bytes]:
        if self._line.endswith(CURSOR_UP):
            yield from self._bar()
        else:
            yield self._text()
        self.line_start = self._position
        self._clear_line()

    def _clear_line(self) -> None:
        self._line = b""
        self._omitted = 0
        self._returned = self._is_redrawn = False

    def _bar(self) -> Iterator[bytes]:
        """Yields the current state of a progress bar, if it is new and due."""
        text = self._text()
        is_due = self._now() - self._bar_shown_at >= BAR_INTERVAL
        if is_due and text.strip() and text != self._shown_bar:
            self._shown_bar = text
            self._bar_shown_at = self._now()
            yield text

    def _text(self) -> bytes:
        text = self._line.replace(CURSOR_UP, b"")
        if self._omitted:
            whole_characters = text.decode(errors="ignore")
            text = f"{whole_characters} [{self._omitted} more bytes: see `slurm-ft logs`]".encode()
        return text + b"\n"


class Omissions:
    """Leaves out of one log what a rank prints because of a failure elsewhere, which an event tells in one line.

    That is the traceback of a survivor, the stacks after a hang, and the source of a resume.
    """

    def __init__(self) -> None:
        self._is_in_dump = False

    def apply(self, lines: Iterable[bytes]) -> Iterator[bytes]:
        """Yields the lines to keep. It holds none back for the next call, because a rank may never write more."""
        traceback: list[bytes] = []  # held until its last line tells what the error was
        for line in lines:
            text = RANK_PREFIX.sub("", line.decode(errors="replace").rstrip("\n"))
            if self._is_part_of_dump(text) or RESUME.match(text):
                continue
            is_frame = text.startswith(" ") and 0 < len(traceback) < MAX_TRACEBACK_LINES
            if TRACEBACK.search(line) or is_frame:
                traceback.append(line)
                continue

            if traceback and LOST_CONTACT.search(text):
                progress_bar = TRACEBACK.sub(b"", traceback[0])
                if progress_bar.strip():
                    yield progress_bar
            else:
                yield from traceback
                yield line
            traceback = []
        yield from traceback

    def _is_part_of_dump(self, text: str) -> bool:
        if text == STACKS_FOLLOW:
            self._is_in_dump = True
        elif self._is_in_dump:
            self._is_in_dump = continues_dump(text)
        return self._is_in_dump


class RankOutput:
    """Reads the new lines of the logs that `target` selects. If it can match several, `labels` names each line's.

    With `is_brief`, it leaves out what `Omissions` describes.
    """

    def __init__(
        self,
        paths: RunPaths,
        target: logs.LogTarget,
        position: OutputPosition,
        labels: bool = True,
        now: Callable[[], float] = time.monotonic,
        is_brief: bool = False,
    ) -> None:
        self._is_brief = is_brief
        self.position = position
        self._paths = paths
        self._target = target
        self._labeled = labels and not target.is_one_rank
        self._now = now
        self._readers: dict[str, _Lines] = {}

    def poll(self, last: bool = False) -> Iterator[bytes]:
        """Yields the new lines, and advances `position`. With `last`, also yields unterminated lines."""
        found = _find(self._paths, self._target)
        newest = {log.replica: log.attempt for log in found.values()}
        for name, log in found.items():
            if log.attempt < self.position.attempts.get(str(log.replica), 0):
                continue
            if name not in self._readers:
                self._readers[name] = _Lines(log.path, self.position.offsets.get(name, 0), self._now)
            has_ended = log.attempt < newest[log.replica]
            reader = self._readers[name]
            lines = reader.poll(last or has_ended)
            for line in reader.omissions.apply(lines) if self._is_brief else lines:
                yield log.label() + line if self._labeled else line
            self.position.offsets[name] = reader.line_start
            if has_ended:
                del self._readers[name], self.position.offsets[name]
        self.position.attempts.update({str(replica): attempt for replica, attempt in newest.items()})


def end_of_output(paths: RunPaths, target: logs.LogTarget) -> OutputPosition:
    """Returns the position after all that the selected ranks have written so far."""
    found = _find(paths, target)
    position = OutputPosition({str(log.replica): log.attempt for log in found.values()})
    for name, log in found.items():
        if log.attempt == position.attempts[str(log.replica)]:
            with contextlib.suppress(OSError):
                position.offsets[name] = current_stat(log.path).st_size
    return position


def _find(paths: RunPaths, target: logs.LogTarget) -> dict[str, logs.Log]:
    """Returns the logs of all attempts in order, by path within the run folder. A log with two names counts once."""
    resolved = map(logs.resolved, logs.available(paths, target))
    return {str(log.path.relative_to(paths.root)): log for log in resolved}
