"""Extracts stack dumps from rank logs. Ranks write them when a hang is detected or the interpreter crashes."""

from __future__ import annotations

import re
from collections.abc import Sequence

from slurm_ft.observe import logs
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import read_log

NO_STACKS = (
    "No stack dumps found. Ranks write one when slurm-ft detects a hang or when",
    "the Python interpreter crashes.",
    "",
    "For a rank's current stack, run this on its node: py-spy dump --pid PID",
)
STACK_HEADER = re.compile(r"(Current thread|Thread) (0x)?[0-9a-f]+ .*|Process \d+: .*|Python v\d.*")
"""Matches the header of a thread or process in the output of faulthandler and py-spy."""
TAIL_BYTES = 1 << 20


def newest_stacks(paths: RunPaths, replica: int) -> list[str]:
    """Returns the latest stack dump of each of a replica's ranks, each under a heading."""
    own_logs = [log for log in logs.available(paths) if log.replica == replica]
    by_rank: dict[int, list[str]] = {}
    for log in reversed(own_logs):
        if log.rank in by_rank:
            continue
        dump = last_stacks(read_log(log.path, -TAIL_BYTES).splitlines())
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
