"""Dumps the stacks of hung ranks with py-spy."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import Mapping
from pathlib import Path

from slurm_ft.util.processes import open_log

PYSPY_TIMEOUT = 3.0
"""Seconds for py-spy to dump all ranks of a node, in parallel."""


async def dump_stacks(ranks: Mapping[int, Path], program: str | None = None) -> None:
    """Appends the stacks of each process to its log. `ranks` maps PIDs to log files.

    Does nothing if py-spy is not installed. py-spy needs ptrace permission, which some systems grant only to root.
    """
    program = program or shutil.which("py-spy")
    if program is None:
        return
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(PYSPY_TIMEOUT):
            await asyncio.gather(*(_dump(program, pid, log) for pid, log in ranks.items()))


async def _dump(program: str, pid: int, path: Path) -> None:
    with open_log(path) as log:
        try:
            process = await asyncio.create_subprocess_exec(
                program, "dump", "--pid", str(pid), stdin=asyncio.subprocess.DEVNULL, stdout=log, stderr=log
            )
        except OSError:
            return
    try:
        await process.wait()
    except asyncio.CancelledError:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()
        raise
