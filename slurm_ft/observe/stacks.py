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
    by_rank: dict[int, list[str]] = {}
    for log in reversed([log for log in logs.available(paths) if log.replica == replica]):
        if log.rank not in by_rank and (lines := last_stacks(read_log(log.path, -TAIL_BYTES).splitlines())):
            by_rank[log.rank] = [f"rank {log.rank}, attempt {log.attempt}:", *lines, ""]
    return [line for rank in sorted(by_rank) for line in by_rank[rank]]


def last_stacks(lines: Sequence[str]) -> list[str]:
    """Returns the last stack dump in `lines`, or an empty list."""
    last = list[str]()
    block = list[str]()
    for line in lines:
        if STACK_HEADER.fullmatch(line) or (block and (not line or line.startswith("  "))):
            block.append(line)
        elif block:
            last = block
            block = []
    return block or last
