"""Dumps the stacks of hung ranks and their DataLoader workers into the ranks' logs, and reads what code they run."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
from collections.abc import Mapping
from pathlib import Path, PurePath
from typing import NamedTuple

from slurm_ft.agent.rank_logs import RankLog
from slurm_ft.core.repeated_failures import WRAPPER
from slurm_ft.run_folder.postmortem import STACKS_FOLLOW
from slurm_ft.train.runtime.frames import LIBRARY
from slurm_ft.train.runtime.progress import STACKS_SIGNAL
from slurm_ft.util import procfs
from slurm_ft.util.files import read_log
from slurm_ft.util.processes import has_signal_handler, signal_main_thread

PYSPY_TIMEOUT = 3.0
"""Seconds for py-spy to dump all ranks of a node, in parallel."""
COMMAND_LINE = re.compile(r"^(Process \d+:) .*\n(?=Python v\d)", re.MULTILINE | re.DOTALL)
"""py-spy's header. The command may have several lines, and secrets that do not belong in a readable log."""
TAIL_BYTES = 1 << 18
THREAD = re.compile(r"^(?:Current thread|Thread) 0x.*\n((?:  .*\n)+)", re.MULTILINE)
"""A stack in faulthandler's output, in which the main thread is the last."""
FRAME = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)
WAITING = re.compile(r"/torch/(distributed|autograd|nn/parallel|cuda)/|/torchft/")

WAITS_FOR_DATA = re.compile(r'dataloader\.py", line \d+ in _get_data$', re.MULTILINE)
"""A frame of torch's DataLoader, or of torchdata's, that waits for a worker's batch."""
WORKER_HEADER = re.compile(r"^Process \d+: DataLoader worker in state (\w)\n", re.MULTILINE)
"""Like the headers of py-spy, so that the views take it for a part of the dump."""
WORKER_LOOP = "_worker_loop"
WORKER_NAME = "pt_data_worker"
NO_STACK = "without a stack"
WORKERS_TIMEOUT = 1.0
WORKER_DUMP_WAIT = 0.25
"""Seconds for all workers of a rank, and at most for each. They take turns, because they share the rank's log."""


class Place(NamedTuple):
    """See `hang_suspects.RankPosition`."""

    code: str = ""
    waits: bool = False


def read_dumps(logs: Mapping[int, Path]) -> dict[int, str]:
    """Returns the last dump in the log of each rank."""
    return {rank: read_log(path, -TAIL_BYTES).rpartition(STACKS_FOLLOW)[2] for rank, path in logs.items()}


def place_in(dump: str) -> Place:
    """Returns the innermost frame of the main thread and, if that is a library's, the program's own call."""
    frames = _main_thread(dump)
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


def _main_thread(dump: str) -> list[tuple[str, str, str]]:
    """Returns the file, line and function of each frame, from the innermost. Ignores the stacks of workers."""
    threads = THREAD.findall(WORKER_HEADER.split(dump)[0])
    return FRAME.findall(threads[-1]) if threads else []


def waits_for_data(dump: str) -> bool:
    """Returns whether a rank waits for the workers of a DataLoader."""
    return WAITS_FOR_DATA.search(dump) is not None


async def dump_workers(rank_pid: int, log: RankLog) -> None:
    """Appends the stack of each of a rank's DataLoader workers to its log.

    torch names its workers, but torchdata does not. So this includes all descendants that have inherited the handler of
    STACKS_SIGNAL, and their stacks show whether they are workers.
    """
    workers: dict[int, procfs.Stat] = {}
    for pid in procfs.descendants(rank_pid):
        stat = procfs.live_stat(pid)
        if stat is not None and (stat.name == WORKER_NAME or has_signal_handler(pid, STACKS_SIGNAL)):
            workers[pid] = stat
    for pid, stat in workers.items():
        log.add(f"Process {pid}: DataLoader worker in state {stat.state}")
        # The signal would kill a process without the handler.
        if has_signal_handler(pid, STACKS_SIGNAL) and not signal_main_thread(pid, STACKS_SIGNAL):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, STACKS_SIGNAL)
        await asyncio.sleep(min(WORKER_DUMP_WAIT, WORKERS_TIMEOUT / len(workers)))


def describe_workers(dump: str) -> str:
    """Says where the workers in a rank's dump are, as a clause about its DataLoader. Omits the idle ones."""
    places: dict[str, int] = {}
    states_and_stacks = WORKER_HEADER.split(dump)[1:]
    for state, stack in zip(states_and_stacks[::2], states_and_stacks[1::2], strict=True):
        if (place := _place_of_worker(state, stack)) is not None:
            places[place] = places.get(place, 0) + 1
    if not places:
        return "whose workers are idle" if states_and_stacks else "which has no worker left"
    # A worker that is stuck outlasts the others. A worker without a stack may just be idle.
    place = min(places, key=lambda place: (place == NO_STACK, -places[place]))
    if place == NO_STACK:
        return "whose workers have written no stacks"
    return f"with a worker {place}" if places[place] == 1 else f"with {places[place]} workers {place}"


def _place_of_worker(state: str, stack: str) -> str | None:
    """Returns where a worker is, or None if it waits for a task, or is no worker after all."""
    frames = _main_thread(stack)
    if not frames:
        return {"D": "blocked in the kernel, as by a file system", "T": "stopped by a signal"}.get(state, NO_STACK)
    functions = [function for _, _, function in frames]
    if WORKER_LOOP not in functions:
        return None
    called_by_loop = frames[functions.index(WORKER_LOOP) - 1]
    is_idle = called_by_loop[0].endswith("/multiprocessing/queues.py")
    return None if is_idle else f"in {place_in(stack).code}"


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
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
    except OSError:
        return
    try:
        output, _ = await process.communicate()
    except asyncio.CancelledError:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()
        raise
    log.add(COMMAND_LINE.sub(r"\1 py-spy\n", output.decode(errors="replace")).rstrip("\n"))
