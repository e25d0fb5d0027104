"""Dumps the stacks of hung ranks into their logs, and reads from there what code each rank runs."""

from __future__ import annotations

import asyncio
import contextlib
import re
import shutil
from collections.abc import Mapping
from pathlib import Path, PurePath
from typing import NamedTuple

from slurm_ft.agent.rank_logs import RankLog
from slurm_ft.core.repeated_failures import WRAPPER
from slurm_ft.run_folder.postmortem import STACKS_FOLLOW
from slurm_ft.util.files import read_log

PYSPY_TIMEOUT = 3.0
"""Seconds for py-spy to dump all ranks of a node, in parallel."""
TAIL_BYTES = 1 << 18
MAIN_THREAD = re.compile(r"^Current thread .*\n((?:  .*\n)+)", re.MULTILINE)
"""The signal goes to the main thread, so that is the current one in faulthandler's output."""
FRAME = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)
LIBRARY = re.compile(r"/(site|dist)-packages/|/lib/python[\d.]+/|/slurm_ft/|^<frozen ")
WAITING = re.compile(r"/torch/(distributed|autograd|nn/parallel|cuda)/|/torchft/")


class Place(NamedTuple):
    """See `hang_suspects.RankPosition`."""

    code: str = ""
    waits: bool = False


def read_places(logs: Mapping[int, Path]) -> dict[int, Place]:
    """Returns the place of each rank, given its log."""
    return {rank: place_in(read_log(path, -TAIL_BYTES).rpartition(STACKS_FOLLOW)[2]) for rank, path in logs.items()}


def place_in(dump: str) -> Place:
    """Returns the innermost frame of the main thread and, if that is a library's, the program's own call."""
    thread = MAIN_THREAD.search(dump)
    frames = FRAME.findall(thread[1]) if thread else []
    frames = [frame for frame in frames if not WRAPPER.search(frame[0])] or frames
    if not frames:
        return Place()
    file, line, function = frames[0]
    code = f"{function} ({PurePath(file).name}:{line})"
    own = next((frame for frame in frames if not LIBRARY.search(frame[0])), frames[0])
    if own is not frames[0]:
        code += f" from {PurePath(own[0]).name}:{own[1]}"
    caller = next((frame[0] for frame in frames if "/slurm_ft/" not in frame[0]), file)  # slurm-ft wraps some of torch
    return Place(code, waits=WAITING.search(caller) is not None)


async def dump_stacks(ranks: Mapping[int, RankLog], program: str | None = None) -> None:
    """Appends the stacks of each process to its log. `ranks` maps PIDs to logs.

    Does nothing if py-spy is not installed. py-spy needs ptrace permission, which some systems grant only to root.
    """
    program = program or shutil.which("py-spy")
    if program is None:
        return
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(PYSPY_TIMEOUT):
            await asyncio.gather(*(_dump(program, pid, log) for pid, log in ranks.items()))


async def _dump(program: str, pid: int, log: RankLog) -> None:
    try:
        process = await asyncio.create_subprocess_exec(
            program,
            "dump",
            "--pid",
            str(pid),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=log.fileno(),
            stderr=log.fileno(),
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
