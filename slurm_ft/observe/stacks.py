"""Part of a split module."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence

from slurm_ft.observe import logs
from slurm_ft.paths import RunPaths

NO_STACKS = (
    "None of its ranks has written any. They do so when slurm-ft finds that they",
    "hang, and when Python itself crashes.",
    "",
    "What a rank does at this moment, on its host: py-spy dump --pid PID",
)
STACK_BEGINS = re.compile(r"(Current thread|Thread) (0x)?[0-9a-f]+ .*|Process \d+: .*|Python v\d.*")
"""A thread's or a process's head, as Python's faulthandler and py-spy write it."""
LOOKED_AT = 1 << 20


def newest_stacks(paths: RunPaths, replica: int) -> list[str]:
    """What the ranks of a replica have last written of their stacks, each with the name of its log; [] where none has.
    Ranks do so when they are found to hang, and when Python itself crashes."""
    found: dict[int, list[str]] = {}
    for log in reversed([log for log in logs.available(paths) if log.replica == replica]):
        if log.rank not in found and (lines := last_stacks(_tail(log))):
            found[log.rank] = [f"rank {log.rank}, attempt {log.attempt}:", *lines, ""]
    return [line for rank in sorted(found) for line in found[rank]]


def _tail(log: logs.Log) -> list[str]:
    with contextlib.suppress(OSError), log.path.open("rb") as file:
        file.seek(max(0, file.seek(0, 2) - LOOKED_AT))
        return file.read().decode(errors="replace").splitlines()
    return []


def last_stacks(lines: Sequence[str]) -> list[str]:
    """The last block of stacks in these lines."""
    last, block = list[str](), list[str]()
    for line in lines:
        if STACK_BEGINS.fullmatch(line) or (block and (not line or line.startswith("  "))):
            block.append(line)
        elif block:
            last, block = block, []
    return block or last
