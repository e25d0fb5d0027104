"""Leaves out of the job log what ranks print because of a failure elsewhere. The run's events tell that in one line."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from slurm_ft.core.known_errors import LOST_CONTACT, RANK_PREFIX
from slurm_ft.observe.stacks import STACK_HEADER
from slurm_ft.run_folder.postmortem import STACKS_FOLLOW

TRACEBACK = re.compile(rb"(\[rank\d+\]: ?)?Traceback \(most recent call last\):$")
"""It may follow a progress bar, which leaves its line open."""
MAX_TRACEBACK_LINES = 1000
RESUME = re.compile(r"slurm-ft: resuming from the ")


class Omissions:
    """Filters one log: the tracebacks of survivors, the stacks after a hang, and the source of a resume."""

    def __init__(self) -> None:
        self._is_in_dump = False

    def apply(self, lines: Iterable[bytes]) -> Iterator[bytes]:
        """Holds no line back for the next call, because a rank may never write more."""
        traceback: list[bytes] = []
        for line in lines:
            text = RANK_PREFIX.sub("", line.decode(errors="replace").rstrip("\n"))
            if self._is_part_of_dump(text) or RESUME.match(text):
                continue
            is_frame = bool(traceback) and text.startswith(" ") and len(traceback) < MAX_TRACEBACK_LINES
            if TRACEBACK.search(line) or is_frame:
                traceback.append(line)
                continue
            if not (traceback and LOST_CONTACT.search(text)):
                yield from (*traceback, line)
            elif (before := TRACEBACK.sub(b"", traceback[0])).strip():
                yield before
            traceback = []
        yield from traceback

    def _is_part_of_dump(self, text: str) -> bool:
        continues = not text or text.startswith("  ") or STACK_HEADER.fullmatch(text) is not None
        self._is_in_dump = text == STACKS_FOLLOW or (self._is_in_dump and continues)
        return self._is_in_dump
