"""Leaves out of the job log what ranks print because of a failure elsewhere. The run's events tell that in one line."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from slurm_ft.core.known_errors import LOST_CONTACT, RANK_PREFIX
from slurm_ft.observe.stacks import continues_dump
from slurm_ft.run_folder.postmortem import STACKS_FOLLOW

TRACEBACK = re.compile(rb"(\[rank\d+\]: ?)?Traceback \(most recent call last\):$")
"""The first line of a traceback. It may follow a progress bar, which leaves its line open."""
MAX_TRACEBACK_LINES = 1000
RESUME = re.compile(r"slurm-ft: resuming from the ")


class Omissions:
    """Filters one log: the tracebacks of survivors, the stacks after a hang, and the source of a resume."""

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
