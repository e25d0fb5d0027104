"""Cleans up the processes, lock files and shared memory that an attempt leaves behind.

Processes are identified by their environment (SLURM_FT_RUN, SLURM_FT_HOST, SLURM_FT_ATTEMPT), which children inherit
even if they leave the rank's session and process group. The start time is checked again before each kill, in case the
PID was reused. Locks go only after the processes, so no compiler still writes to the folder that a lock guards.

The next attempt would wait forever for the lock of a dead rank. A lock counts as a rank's only if a torch extension
build or a `SoftFileLock` has created it in the rank, and has not released it. A file's age or name is no proof.

Files in /dev/shm would fill the node's memory, because killing a rank's process group also kills the helpers that
remove them: torch_shm_manager and Python's resource tracker. A file counts as a rank's only with proof:
`multiprocessing` has created it in the rank, a library has named it after the PID of the rank or of a worker, or it is
one of NCCL's and the rank has mapped it. Anything else stays, such as a data set that the job has staged there. So does
a file that any process still maps.

In a local run, a process that clears its environment and leaves its session is missed.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import re
import signal
import sys
import time
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from slurm_ft import env
from slurm_ft.agent.gpu_memory import GpuMemory
from slurm_ft.run_folder.holdings import LockFile, RankHoldings, read_holdings
from slurm_ft.run_folder.preserved import current_series
from slurm_ft.util import procfs
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.syscalls import ProcessHandle

LOCK_WRITE_SECONDS = 5.0
"""A holder may write its PID into the lock this long after creating it."""

SHM = "/dev/shm"
EXIT_TIMEOUT = 2.0
POLL_INTERVAL = 0.02
NAMED_AFTER_CREATOR = re.compile(r"(?:torch_|sem\.loky-)(\d+)[_-]")
"""torch's shared tensors and joblib's semaphores. The number is a PID."""
NCCL_SEGMENT = re.compile(r"[nr]ccl-[A-Za-z0-9]{6}")
"""The names that NCCL and RCCL get from mkstemp(). Only the ranks of one communicator map such a file."""

SWEEP_TIMEOUT = 5.0
RELEASE_TIMEOUT = 3.0
"""Seconds to wait for the removal of files, which then goes on in the background."""
SCAN_INTERVAL = 10.0


# --- Lock files -------------------------------------------------------------------------------------------------------


def _remove_lock(lock: LockFile) -> bool:
    """Removes a dead rank's lock, unless another process has taken it since. Returns whether it did."""
    with contextlib.suppress(OSError):
        status = os.lstat(lock.path)
        is_same_file = status.st_ino == lock.inode and 0 <= status.st_mtime - lock.created <= LOCK_WRITE_SECONDS
        if is_same_file and not _is_flocked(lock.path):
            os.unlink(lock.path)
            return True
    return False


def _is_flocked(path: str) -> bool:
    try:
        with open(path, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:  # any other error means that the file system has no such locks
        return isinstance(error, BlockingIOError)
    return False


# --- Shared memory ----------------------------------------------------------------------------------------------------


class SharedMemory:
    """Tracks the files of one node's ranks. Paths come with inodes, because a name may be used again."""

    def __init__(self, proc: Path = procfs.ROOT) -> None:
        self._proc = proc
        self._owned: dict[str, int] = {}

    def scan(self, pids: Iterable[int]) -> None:
        """Adds NCCL's files of these living processes."""
        for pid in pids:
            for path, inode in self._mapped(pid).items():
                if NCCL_SEGMENT.fullmatch(os.path.basename(path)):
                    self._owned[path] = inode

    def add_holdings(self, holdings: RankHoldings) -> None:
        """Adds the files of a rank that has died on this node."""
        if self._files_of(holdings, holdings.pids):
            self._owned |= self._files_of(holdings, self._wait_for_exit(holdings.pids))

    def _files_of(self, holdings: RankHoldings, creators: set[int]) -> dict[str, int]:
        files = {}
        for path, inode in _list_files().items():
            name = os.path.basename(path)
            creator = NAMED_AFTER_CREATOR.match(name)
            if name in holdings.segments or (creator and int(creator[1]) in creators):
                files[path] = inode
        return files

    def _wait_for_exit(self, pids: set[int]) -> set[int]:
        """Returns those that have exited. Workers die a moment after their rank; a PID that stays has a new owner."""
        deadline = time.monotonic() + EXIT_TIMEOUT
        living = pids
        is_running = partial(procfs.is_running, proc=self._proc)
        while (living := set(filter(is_running, living))) and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL)
        return pids - living

    def remove(self) -> list[str]:
        """Removes the ranks' files that are no longer mapped. Returns their paths."""
        in_use = {path for pid in procfs.pids(self._proc) for path in self._mapped(pid)} if self._owned else set()
        removed = []
        for path in sorted(self._owned.keys() - in_use):
            inode = self._owned.pop(path)
            with contextlib.suppress(OSError):
                status = os.lstat(path)
                if status.st_uid == os.getuid() and status.st_ino == inode:
                    os.unlink(path)
                    removed.append(path)
        return removed

    def _mapped(self, pid: int) -> dict[str, int]:
        try:
            files = procfs.mapped_files(pid, self._proc)
        except OSError:
            return {}
        return {path: inode for path, inode in files.items() if os.path.dirname(path) == SHM}


def _list_files() -> dict[str, int]:
    with contextlib.suppress(OSError), os.scandir(SHM) as entries:
        return {entry.path: entry.inode() for entry in entries}
    return {}


# --- Processes, and the whole cleanup ---------------------------------------------------------------------------------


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
        if _remove_lock(lock):
            removed.append(lock.path)
    return removed


def _describe_locks(paths: list[str]) -> list[str]:
    return [f"removed the stale lock {path}" for path in paths]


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


@dataclass
class RestartCleanup:
    """Frees what earlier attempts still hold, and protects their checkpoints.

    Attributes:
        run_dir: The run folder.
        replica: The replica's number.
        hosts: The replica's nodes.
        cleaner: Removes leftover processes, shared memory and locks.
        gpu_memory: Waits for the driver.
        files: The thread that may block on the run folder.
        preserve_timeout: Seconds after which ranks start although the checkpoints are still being linked.
    """

    run_dir: Path
    replica: int
    hosts: list[str]
    cleaner: Cleaner
    gpu_memory: GpuMemory
    files: IOThread
    preserve_timeout: float

    async def remove_leftovers(self, attempt: int) -> list[str]:
        """Removes what the attempts before `attempt` have left, and waits for their GPU memory.

        Returns notes for the user about what it has found.
        """
        notes = []
        if swept := await self.cleaner.sweep(attempt):
            notes.append(swept)
        if attempt <= 1:  # no ranks have used the GPUs yet
            return notes
        if warning := await self.gpu_memory.wait():
            notes.append(warning)
        return notes

    async def before_start(self, attempt: int, is_swept: bool) -> None:
        """Prepares the start of an attempt's ranks. `is_swept` says that `remove_leftovers` has already run for it."""
        is_restart = attempt > 1
        lines = []
        if not is_swept:
            notes = await self.remove_leftovers(attempt)
            if notes:
                lines.append("; ".join(notes))
        if is_restart:
            unlocked = await self.cleaner.release_for_other_nodes(attempt, self.hosts)
            if unlocked:
                lines.append(unlocked)
        for line in lines:
            print(f"slurm-ft agent: before attempt {attempt}: {line}", file=sys.stderr)
        if is_restart:
            await self._preserve_checkpoints()

    async def _preserve_checkpoints(self) -> None:
        """Links the program's checkpoints before it can delete them, which even its wrapper script may do."""
        try:
            link = self.files.do(lambda: current_series(self.run_dir, str(self.replica)).link())
            async with asyncio.timeout(self.preserve_timeout):
                await link
        except OSError as error:  # including a timeout
            print(f"slurm-ft agent: cannot preserve the program's checkpoints: {error!r}", file=sys.stderr)
