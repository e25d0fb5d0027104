"""Cleans up the processes and /dev/shm files that an attempt leaves on its node.

Processes are identified by their environment (SLURM_FT_RUN, SLURM_FT_HOST, SLURM_FT_ATTEMPT), which children inherit
even if they leave the rank's session and process group. The start time is checked again before each kill, in case the
PID was reused. A file is removed only if a rank was seen to map it, its inode is unchanged, and none of the user's
processes maps it any longer.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from slurm_ft import env
from slurm_ft.node import gpus
from slurm_ft.util import procfs
from slurm_ft.util.aio import wait_for
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.syscalls import ProcessHandle

SHM = "/dev/shm/"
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
    """The processes that a sweep killed, those that survived SIGKILL, and the files that it removed."""

    killed: list[int] = field(default_factory=list)
    stuck: list[int] = field(default_factory=list)
    files: list[str] = field(default_factory=list)

    @property
    def summary(self) -> str:
        parts = []
        if self.killed:
            parts.append(f"killed {len(self.killed)} leftover processes")
        if self.files:
            parts.append(f"removed {len(self.files)} leftover files from /dev/shm")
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
    other_replica = variables.get(env.REPLICA) != str(attempt.replica)
    return _live_process(pid, proc) if other_replica or int(number) < attempt.number else None


def _live_process(pid: int, proc: Path) -> Leftover | None:
    try:
        stat = procfs.stat(pid, proc)
    except OSError:
        return None
    return None if stat.is_zombie else Leftover(pid, stat.started)


def kill_and_wait(processes: Iterable[Leftover], timeout: float, proc: Path = procfs.ROOT) -> list[Leftover]:
    """Kills the processes and waits up to `timeout` seconds for them to exit. Returns the survivors."""
    alive = list(processes)
    for process in alive:
        with contextlib.suppress(OSError), ProcessHandle(process.pid) as handle:
            if _live_process(process.pid, proc) == process:
                handle.send_signal(signal.SIGKILL)
    deadline = time.monotonic() + timeout
    while alive := [process for process in alive if _live_process(process.pid, proc) == process]:
        if time.monotonic() > deadline:
            break
        time.sleep(POLL_INTERVAL)
    return alive


class SharedMemory:
    """Tracks the files in /dev/shm that ranks have mapped, by path and inode."""

    def __init__(self, proc: Path = procfs.ROOT) -> None:
        self._proc = proc
        self._inodes: dict[str, int] = {}

    def scan(self, pids: Iterable[int]) -> None:
        for pid in pids:
            self._inodes |= self._mapped(pid)

    def _mapped(self, pid: int) -> dict[str, int]:
        try:
            files = procfs.mapped_files(pid, self._proc)
        except OSError:
            return {}
        return {path: inode for path, inode in files.items() if path.startswith(SHM)}

    def remove(self) -> list[str]:
        """Removes the tracked files that are no longer mapped. Returns their paths."""
        if not self._inodes:
            return []
        used: set[str] = set()
        for pid in procfs.pids(self._proc):
            used |= self._mapped(pid).keys()
        removed = []
        for path, inode in list(self._inodes.items()):
            if path in used:
                continue
            del self._inodes[path]
            with contextlib.suppress(OSError):
                status = os.stat(path, follow_symlinks=False)
                if status.st_uid == os.getuid() and status.st_ino == inode:
                    os.unlink(path)
                    removed.append(path)
        return removed


def sweep(attempt: AttemptId, memory: SharedMemory, timeout: float) -> SweepResult:
    """Kills the processes of attempts before `attempt` on this node, and removes their shared memory files."""
    processes = find_older(attempt)
    memory.scan(process.pid for process in processes)
    stuck = [process.pid for process in kill_and_wait(processes, timeout)]
    return SweepResult([p.pid for p in processes if p.pid not in stuck], stuck, memory.remove())


SWEEP_TIMEOUT = 5.0
GPU_RELEASE_TIMEOUT = 30.0
SCAN_INTERVAL = 10.0


class Cleaner:
    """Tracks the shared memory of a replica's ranks and cleans up between attempts.

    `pids` returns the PIDs of the running ranks, and `has_gpus` returns whether they use GPUs.
    """

    def __init__(
        self, run: Path, host: str, replica: int, pids: Callable[[], list[int]], has_gpus: Callable[[], bool]
    ) -> None:
        self._run = run
        self._host = host
        self._replica = replica
        self._pids = pids
        self._has_gpus = has_gpus
        self._proc = IOThread("leftovers")  # reading the /proc entry of a hung process can block
        self._memory = SharedMemory()

    async def sweep(self, attempt: int) -> str:
        """Cleans up after all earlier attempts and waits for their GPU memory. Returns a summary, or ''."""
        attempt_id = AttemptId(str(self._run), self._host, self._replica, attempt)
        with contextlib.suppress(TimeoutError):
            work = self._proc.do(partial(sweep, attempt_id, self._memory, SWEEP_TIMEOUT))
            result = await wait_for(work, 2 * SWEEP_TIMEOUT)
            held = await _wait_for_gpu_memory(result.killed) if self._has_gpus() and result.killed else ""
            return "; ".join(part for part in (result.summary, held) if part)
        return f"the search for leftover processes timed out after {2 * SWEEP_TIMEOUT:.0f} s"

    async def scan_shared_memory(self) -> None:
        with contextlib.suppress(TimeoutError):
            await wait_for(self._proc.do(partial(self._memory.scan, self._pids())), SWEEP_TIMEOUT)

    async def watch(self) -> None:
        while True:
            await asyncio.sleep(SCAN_INTERVAL)
            await self.scan_shared_memory()


async def _wait_for_gpu_memory(pids: list[int]) -> str:
    """Waits until the processes hold no GPU memory. Returns a warning on timeout, otherwise ''."""
    deadline = time.monotonic() + GPU_RELEASE_TIMEOUT
    while True:
        holders = await asyncio.to_thread(gpus.holders)
        held = [holder for holder in holders if holder.pid in pids]
        if not held:
            return ""
        if time.monotonic() > deadline:
            return f"killed processes still hold memory on GPUs {', '.join(h.bus_id for h in held)}"
        await asyncio.sleep(1.0)
