"""Cleans up the processes, lock files and shared memory that an attempt leaves behind.

Processes are identified by their environment (SLURM_FT_RUN, SLURM_FT_HOST, SLURM_FT_ATTEMPT), which children inherit
even if they leave the rank's session and process group. The start time is checked again before each kill, in case the
PID was reused. Locks go only after the processes, so no compiler still writes to the folder that a lock guards.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from slurm_ft import env
from slurm_ft.agent.shared_memory import SharedMemory
from slurm_ft.agent.stale_locks import remove_lock
from slurm_ft.run_folder.holdings import RankHoldings, read_holdings
from slurm_ft.util import procfs
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.syscalls import ProcessHandle

POLL_INTERVAL = 0.02


@dataclass(frozen=True)
class AttemptId:
    """Identifies one attempt of a replica on one node."""

    run: str
    host: str
    replica: int
    number: int


@dataclass(frozen=True)
class Leftover:
    """A process, uniquely identified by its PID and its start time in clock ticks since boot."""

    pid: int
    started: int


@dataclass
class SweepResult:
    """The processes that a sweep killed, and those that survived SIGKILL."""

    killed: list[int] = field(default_factory=list)
    stuck: list[int] = field(default_factory=list)

    @property
    def summary(self) -> str:
        parts = []
        if self.killed:
            parts.append(f"killed {len(self.killed)} leftover processes")
        if self.stuck:
            parts.append(f"processes {', '.join(map(str, self.stuck))} did not exit after SIGKILL")
        return "; ".join(parts)


def find_older(attempt: AttemptId, proc: Path = procfs.ROOT) -> list[Leftover]:
    """Returns the live processes on this node that belong to the run's earlier attempts."""
    processes = (_match_older(pid, attempt, proc) for pid in procfs.pids(proc))
    return [process for process in processes if process is not None]


def _match_older(pid: int, attempt: AttemptId, proc: Path) -> Leftover | None:
    directory = proc / str(pid)
    try:
        if directory.stat().st_uid != os.getuid() or pid == os.getpid():
            return None
        variables = procfs.environ(pid, proc)
    except OSError:
        return None
    if variables.get(env.RUN) != attempt.run or variables.get(env.HOST) != attempt.host:
        return None
    number = variables.get(env.ATTEMPT, "")
    if not number.isdecimal() or int(number) == 0:
        return None  # attempt 0 is the zygote
    is_same_replica = variables.get(env.REPLICA) == str(attempt.replica)
    if is_same_replica and int(number) >= attempt.number:
        return None
    return _live_process(pid, proc)


def _live_process(pid: int, proc: Path) -> Leftover | None:
    stat = procfs.live_stat(pid, proc)
    return None if stat is None else Leftover(pid, stat.started)


def kill_and_wait(processes: Iterable[Leftover], timeout: float, proc: Path = procfs.ROOT) -> list[Leftover]:
    """Kills the processes and waits up to `timeout` seconds for them to exit. Returns the survivors."""
    alive = list(processes)
    for process in alive:
        with contextlib.suppress(OSError), ProcessHandle(process.pid) as handle:
            if _live_process(process.pid, proc) == process:
                handle.send_signal(signal.SIGKILL)
    deadline = time.monotonic() + timeout
    while True:
        alive = [process for process in alive if _live_process(process.pid, proc) == process]
        if not alive or time.monotonic() > deadline:
            return alive
        time.sleep(POLL_INTERVAL)


def sweep(attempt: AttemptId, memory: SharedMemory, timeout: float) -> SweepResult:
    """Kills the processes of attempts before `attempt` on this node. Notes their shared memory for `release`."""
    processes = find_older(attempt)
    memory.scan(process.pid for process in processes)
    stuck = [process.pid for process in kill_and_wait(processes, timeout)]
    killed = [process.pid for process in processes if process.pid not in stuck]
    return SweepResult(killed, stuck)


def release(attempt: AttemptId, memory: SharedMemory) -> list[str]:
    """Removes the locks and shared memory of this node's ranks before `attempt`. Returns what it has done."""
    locks = []
    for holdings in read_holdings(attempt.run, attempt.replica, attempt.number):
        if holdings.host == attempt.host:
            memory.add_holdings(holdings)
            locks += _remove_locks(holdings)
            holdings.file.unlink(missing_ok=True)
    done = []
    if files := memory.remove():
        done.append(f"removed {len(files)} leftover files from /dev/shm")
    return done + _describe_locks(locks)


def release_for_other_nodes(attempt: AttemptId, hosts: Collection[str]) -> list[str]:
    """Removes the locks of earlier ranks whose own agent could not, because it was lost or killed with its job.

    Every node does so before its ranks start. A rank that saw the lock vanish would take the build for finished.
    """
    locks = []
    for holdings in read_holdings(attempt.run, attempt.replica, attempt.number):
        removed = _remove_locks(holdings)
        locks += removed
        # A lock that is not visible from here may be on that node's own disk, and the replica may return there.
        if holdings.host not in hosts and len(removed) == len(holdings.locks):
            holdings.file.unlink(missing_ok=True)
    return _describe_locks(locks)


def _remove_locks(holdings: RankHoldings) -> list[str]:
    """Removes a rank's lock files, and returns the paths of those that were removed."""
    removed = []
    for lock in holdings.locks.values():
        if remove_lock(lock):
            removed.append(lock.path)
    return removed


def _describe_locks(paths: list[str]) -> list[str]:
    return [f"removed the stale lock {path}" for path in paths]


SWEEP_TIMEOUT = 5.0
RELEASE_TIMEOUT = 3.0
"""Seconds to wait for the removal of files, which then goes on in the background."""
SCAN_INTERVAL = 10.0


class Cleaner:
    """Tracks the shared memory of a replica's ranks and cleans up between attempts.

    `pids` returns the PIDs of the running ranks.
    """

    def __init__(self, run: Path, host: str, replica: int, pids: Callable[[], list[int]]) -> None:
        self._run = run
        self._host = host
        self._replica = replica
        self._pids = pids
        self._proc = IOThread("leftovers")  # reading the /proc entry of a hung process can block
        self._files = IOThread("holdings")  # the run folder's file system may hang
        self._memory = SharedMemory()

    async def sweep(self, attempt: int) -> str:
        """Kills earlier attempts' processes, and removes their locks and shared memory. Returns a summary, or ''."""
        with contextlib.suppress(TimeoutError):
            work = self._proc.do(partial(sweep, self._id(attempt), self._memory, SWEEP_TIMEOUT))
            async with asyncio.timeout(2 * SWEEP_TIMEOUT):
                result = await work
            released = await self.release(attempt)
            return "; ".join(part for part in (result.summary, released) if part)
        return f"the search for leftover processes timed out after {2 * SWEEP_TIMEOUT:.0f} s"

    async def release(self, attempt: int) -> str:
        """Removes the locks and shared memory of this node's ranks before `attempt`. Returns a summary, or ''."""
        return await self._in_run_folder(partial(release, self._id(attempt), self._memory))

    async def release_for_other_nodes(self, attempt: int, hosts: Collection[str]) -> str:
        """Removes the locks that other agents could not remove. Returns a summary, or ''.

        Call it before `attempt` starts on `hosts`, when no earlier rank is left.
        """
        return await self._in_run_folder(partial(release_for_other_nodes, self._id(attempt), hosts))

    async def _in_run_folder(self, work: Callable[[], list[str]]) -> str:
        with contextlib.suppress(TimeoutError, OSError):
            async with asyncio.timeout(RELEASE_TIMEOUT):
                return "; ".join(await self._files.do(work))
        return ""

    def _id(self, attempt: int) -> AttemptId:
        return AttemptId(str(self._run), self._host, self._replica, attempt)

    async def scan_shared_memory(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SWEEP_TIMEOUT):
                await self._proc.do(partial(self._memory.scan, self._pids()))

    async def watch(self) -> None:
        while True:
            await asyncio.sleep(SCAN_INTERVAL)
            await self.scan_shared_memory()
