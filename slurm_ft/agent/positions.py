"""Finds out where a node's ranks are, before those of a hung attempt are stopped.

It gathers their flight records, dumps their stacks and those of their DataLoader workers into the ranks' logs, and
reads from these what code they run.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path, PurePath
from typing import NamedTuple

from slurm_ft.agent.rank_logs import POSTMORTEM_TIMEOUT, RankLog
from slurm_ft.agent.rank_socket import RankSocket
from slurm_ft.agent.ranks import Ranks
from slurm_ft.core.hang_verdict import RankRecords
from slurm_ft.core.repeated_failures import WRAPPER
from slurm_ft.run_folder.postmortem import STACKS_FOLLOW
from slurm_ft.train.runtime.flight_records import COLLECT_TIMEOUT
from slurm_ft.train.runtime.frames import LIBRARY
from slurm_ft.train.runtime.progress import STACKS_SIGNAL
from slurm_ft.util import procfs
from slurm_ft.util.files import read_log
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.processes import has_signal_handler, signal_main_thread
from slurm_ft.wire.protocol import Positions
from slurm_ft.wire.rank_packets import FlightRecords

STACK_DUMP_WAIT = 0.5
"""Seconds that ranks get to dump their stacks. The signal handler runs immediately, even while the GIL is held."""
POLL_INTERVAL = 0.05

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


def can_answer(pid: int | None) -> bool:
    """Returns whether a process with slurm-ft's hooks runs. A frozen one would only answer once it is woken up."""
    stat = procfs.live_stat(pid) if pid else None
    return stat is not None and not stat.is_stopped


class PositionReport:
    """Gathers the flight records and the stacks of one attempt's ranks.

    The controller gives the agent `agent_timeout` beyond `kill_grace` to stop the ranks, and otherwise starts a new job
    step. So the wait for the records takes at most a third of that.
    """

    def __init__(self, attempt: int, socket: RankSocket, agent_timeout: float) -> None:
        self._attempt = attempt
        self._socket = socket
        self._timeout = min(COLLECT_TIMEOUT, agent_timeout / 3)
        self._records: dict[int, RankRecords] = {}
        self._complete: set[int] = set()  # the ranks that have also written their dumps
        self._timed_out: set[int] = set()  # the ranks that have handed them over unasked, and are about to fail
        self._deadline: float | None = None  # for the records; None until they are requested
        self.follows_timeout = False

    def collect_after_timeout(self) -> None:
        """Asks for the records at once. `gather` follows when the attempt has failed."""
        self.follows_timeout = True
        self._request_records()

    def on_records(self, rank: int, packet: FlightRecords) -> None:
        # A rank that has entered the collective late can also time out. Its earlier records show the cause.
        is_outdated = self._deadline is not None and time.monotonic() > self._deadline
        if packet["timed_out"]:
            self._timed_out.add(rank)
        if is_outdated and rank in self._complete:
            return
        self._records[rank] = packet["records"]
        if packet["complete"]:
            self._complete.add(rank)
        else:
            self._complete.discard(rank)

    async def gather(
        self, hangs: bool, ranks: Ranks, step_of: Callable[[int], int | None], files: IOThread
    ) -> Positions:
        """Has the ranks write their records and stacks, and returns the report for the controller.

        `hangs` is False after a timeout. The ranks that have timed out then write no stacks, because the end of their
        logs must show their error.
        """
        logs = {rank: log for rank, log in ranks.log_by_rank.items() if hangs or rank not in self._timed_out}
        running = list(ranks.log_by_rank)
        for log in logs.values():
            log.add(STACKS_FOLLOW)  # tells the dumps from the program's own output
        logs_by_pid = {pid: logs[rank] for rank, pid in ranks.pids.items() if rank in logs}
        # The records come first, because the signal wakes a frozen rank, which then releases the others.
        self._request_records()
        await asyncio.gather(self._wait_for_records(), dump_stacks(logs_by_pid))
        for rank in self._socket.ranks():  # the signal would kill a program that runs without the bootstrap
            if hangs and not self._is_busy(rank):
                ranks.interrupt(STACKS_SIGNAL, rank)
            elif rank in logs:
                self._socket.send(rank, {"type": "show_stacks", "announced": True})
        await asyncio.sleep(STACK_DUMP_WAIT)

        async def read_logs() -> dict[int, str]:
            async with asyncio.timeout(POSTMORTEM_TIMEOUT):
                await ranks.logs.flush()
            paths = {rank: log.path for rank, log in logs.items()}
            async with asyncio.timeout(POSTMORTEM_TIMEOUT):
                return await files.do(partial(_read_dumps, paths))

        dumps: dict[int, str] = {}
        workers: list[tuple[int, str]] = []
        with contextlib.suppress(TimeoutError):
            dumps = await read_logs()
            loading = {rank: pid for rank, pid in ranks.pids.items() if _waits_for_data(dumps.get(rank, ""))}
            if loading:
                await asyncio.gather(*(_dump_workers(pid, logs[rank]) for rank, pid in loading.items()))
                dumps = await read_logs()
                workers = [(rank, describe_workers(dumps[rank])) for rank in loading]
        return {
            "type": "positions",
            "attempt": self._attempt,
            "ranks": [(rank, step_of(rank), *place_in(dumps.get(rank, ""))) for rank in running],
            "records": list(self._records.items()),
            "workers": workers,
        }

    def _is_busy(self, rank: int) -> bool:
        """Returns whether a rank's threads may run Python, for its records or for its checkpoint after a timeout.

        STACKS_SIGNAL could then crash it, because the handler reads their stacks while they change.
        """
        is_collecting = rank in self._records and rank not in self._complete
        return is_collecting or rank in self._timed_out

    def _request_records(self) -> None:
        if self._deadline is None:
            self._deadline = time.monotonic() + self._timeout
            for rank in self._reachable() - self._timed_out:
                self._socket.send(rank, {"type": "dump_flight_records"})

    async def _wait_for_records(self) -> None:
        assert self._deadline is not None
        while self._reachable() - self._complete and time.monotonic() < self._deadline:
            await asyncio.sleep(POLL_INTERVAL)

    def _reachable(self) -> set[int]:
        return {rank for rank in self._socket.ranks() if can_answer(self._socket.attached_pid(rank))}


# --- Dumping and reading stacks ---------------------------------------------------------------------------------------


class _Place(NamedTuple):
    """See `hang_suspects.RankPosition`."""

    code: str = ""
    waits: bool = False


def _read_dumps(logs: Mapping[int, Path]) -> dict[int, str]:
    """Returns the last dump in the log of each rank."""
    return {rank: read_log(path, -TAIL_BYTES).rpartition(STACKS_FOLLOW)[2] for rank, path in logs.items()}


def place_in(dump: str) -> _Place:
    """Returns the innermost frame of the main thread and, if that is a library's, the program's own call."""
    frames = _main_thread(dump)
    frames = [frame for frame in frames if not WRAPPER.search(frame[0])] or frames
    if not frames:
        return _Place()
    file, line, function = frames[0]
    code = f"{function} ({PurePath(file).name}:{line})"
    own = next((frame for frame in frames if not LIBRARY.search(frame[0])), frames[0])
    if own is not frames[0]:
        code += f" from {PurePath(own[0]).name}:{own[1]}"
    caller = next((frame[0] for frame in frames if "/slurm_ft/" not in frame[0]), file)  # slurm-ft wraps some of torch
    return _Place(code, waits=WAITING.search(caller) is not None)


def _main_thread(dump: str) -> list[tuple[str, str, str]]:
    """Returns the file, line and function of each frame, from the innermost. Ignores the stacks of workers."""
    threads = THREAD.findall(WORKER_HEADER.split(dump)[0])
    return FRAME.findall(threads[-1]) if threads else []


def _waits_for_data(dump: str) -> bool:
    """Returns whether a rank waits for the workers of a DataLoader."""
    return WAITS_FOR_DATA.search(dump) is not None


async def _dump_workers(rank_pid: int, log: RankLog) -> None:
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
