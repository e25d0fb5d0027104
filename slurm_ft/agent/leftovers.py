"""What an attempt leaves behind on its host: processes, and files in /dev/shm.

A process belongs to an attempt when its environment says so (SLURM_FT_RUN, SLURM_FT_HOST, SLURM_FT_ATTEMPT): a child
inherits that, also one that has left its rank's session and group. It is ended through a handle after a second look, so
that no number that has changed hands is hit. A file is removed when it was seen mapped by a rank of ours, is the same
file still, and no process of ours maps it any more.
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

from slurm_ft import env, gpus
from slurm_ft.io_thread import IOThread
from slurm_ft.syscalls import ProcessHandle

SHM = "/dev/shm/"
POLL_INTERVAL = 0.02


@dataclass(frozen=True)
class AttemptId:
    """A run's attempt on one host, and whatever came before it there: those are not to be found any more."""

    run: str
    host: str
    replica: int
    number: int


@dataclass(frozen=True)
class Leftover:
    """A process, and when it started (clock ticks since boot): together they are never given away again."""

    pid: int
    started: int


@dataclass
class SweepResult:
    """What was found and ended, and what would not go."""

    ended: list[int] = field(default_factory=list)
    stuck: list[int] = field(default_factory=list)
    files: list[str] = field(default_factory=list)

    @property
    def words(self) -> str:
        parts = []
        if self.ended:
            parts.append(f"ended {len(self.ended)} processes that its ranks had left behind")
        if self.files:
            parts.append(f"removed {len(self.files)} of their files in /dev/shm")
        if self.stuck:
            parts.append(f"processes {', '.join(map(str, self.stuck))} do not end, even by KILL")
        return "; ".join(parts)


def find_older(attempt: AttemptId, proc: Path = Path("/proc")) -> list[Leftover]:
    """The living processes of attempts on this host that came before this one."""
    found = (_match_older(int(name), attempt, proc) for name in os.listdir(proc) if name.isdigit())
    return [process for process in found if process is not None]


def _match_older(pid: int, attempt: AttemptId, proc: Path) -> Leftover | None:
    place = proc / str(pid)
    try:
        if place.stat().st_uid != os.getuid() or pid == os.getpid():
            return None
        variables = (place / "environ").read_bytes()
    except OSError:
        return None
    if f"{env.RUN}={attempt.run}\0".encode() not in variables:
        return None  # most processes: nothing else is looked at
    values = dict(item.partition(b"=")[::2] for item in variables.split(b"\0"))
    number = values.get(env.ATTEMPT.encode(), b"")
    if values.get(env.HOST.encode()) != attempt.host.encode() or not number.isdigit() or int(number) == 0:
        return None  # attempt 0 is the zygote
    other = values.get(env.REPLICA.encode()) != str(attempt.replica).encode()
    return _live_process(pid, proc) if other or int(number) < attempt.number else None


def _live_process(pid: int, proc: Path) -> Leftover | None:
    try:
        fields = (proc / str(pid) / "stat").read_text().rpartition(")")[2].split()
    except OSError:
        return None
    return None if fields[0] in "ZX" else Leftover(pid, int(fields[19]))


def kill_and_wait(processes: Iterable[Leftover], within: float, proc: Path = Path("/proc")) -> list[Leftover]:
    """Kill these and wait until they are gone, so long at most; gives those that are not."""
    left = list(processes)
    for process in left:
        with contextlib.suppress(OSError), ProcessHandle(process.pid) as handle:
            if _live_process(process.pid, proc) == process:
                handle.send_signal(signal.SIGKILL)
    until = time.monotonic() + within
    while left := [process for process in left if _live_process(process.pid, proc) == process]:
        if time.monotonic() > until:
            break
        time.sleep(POLL_INTERVAL)
    return left


class SharedMemory:
    """The files in /dev/shm that ranks of ours were seen to map, by name and inode."""

    def __init__(self, proc: Path = Path("/proc")) -> None:
        self._proc = proc
        self._seen: dict[str, int] = {}

    def look(self, pids: Iterable[int]) -> None:
        for pid in pids:
            self._seen |= self._mapped(pid)

    def _mapped(self, pid: int) -> dict[str, int]:
        try:
            lines = (self._proc / str(pid) / "maps").read_text(errors="replace").splitlines()
        except OSError:
            return {}
        found = {}
        for line in lines:
            fields = line.split(None, 5)
            if len(fields) == 6 and fields[5].startswith(SHM) and not fields[5].endswith(" (deleted)"):
                found[fields[5]] = int(fields[4])
        return found

    def remove(self) -> list[str]:
        """Remove those that nobody of ours maps any more; gives their names."""
        if not self._seen:
            return []
        used: set[str] = set()
        for name in os.listdir(self._proc):
            if name.isdigit():
                used |= self._mapped(int(name)).keys()
        gone = []
        for path, inode in list(self._seen.items()):
            if path in used:
                continue
            del self._seen[path]
            with contextlib.suppress(OSError):
                found = os.stat(path, follow_symlinks=False)
                if found.st_uid == os.getuid() and found.st_ino == inode:
                    os.unlink(path)
                    gone.append(path)
        return gone


def sweep(attempt: AttemptId, memory: SharedMemory, within: float) -> SweepResult:
    """End what is left of the attempts before this one on this host, and remove their files."""
    found = find_older(attempt)
    memory.look(process.pid for process in found)
    stuck = [process.pid for process in kill_and_wait(found, within)]
    return SweepResult([p.pid for p in found if p.pid not in stuck], stuck, memory.remove())


SWEEP_TIMEOUT = 5.0
GPU_RELEASE_TIMEOUT = 30.0
SCAN_INTERVAL = 10.0


class Cleaner:
    """Looks at what one replica's ranks use while they run, and sweeps up after them. `pids` gives those that run now,
    `has_gpus` whether they use GPUs."""

    def __init__(
        self, run: Path, host: str, replica: int, pids: Callable[[], list[int]], has_gpus: Callable[[], bool]
    ) -> None:
        self._run, self._host, self._replica = run, host, replica
        self._pids, self._has_gpus = pids, has_gpus
        self._proc = IOThread("leftovers")  # the entry in /proc of a process that hangs can hang its reader
        self._memory = SharedMemory()

    async def sweep(self, attempt: int) -> str:
        """End what attempts before this one have left on this host, and wait for their GPU memory; in words."""
        whose = AttemptId(str(self._run), self._host, self._replica, attempt)
        with contextlib.suppress(TimeoutError):
            work = self._proc.do(partial(sweep, whose, self._memory, SWEEP_TIMEOUT))
            swept = await asyncio.wait_for(work, 2 * SWEEP_TIMEOUT)
            held = await _wait_for_gpu_memory(swept.ended) if self._has_gpus() and swept.ended else ""
            return "; ".join(words for words in (swept.words, held) if words)
        return f"what is left could not be looked for within {2 * SWEEP_TIMEOUT:.0f} s"

    async def remember(self) -> None:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._proc.do(partial(self._memory.look, self._pids())), SWEEP_TIMEOUT)

    async def watch(self) -> None:
        while True:
            await asyncio.sleep(SCAN_INTERVAL)
            await self.remember()


async def _wait_for_gpu_memory(pids: list[int]) -> str:
    """Wait until these processes hold no GPU memory; who still does after a while, in words."""
    until = time.monotonic() + GPU_RELEASE_TIMEOUT
    while True:
        holders = await asyncio.to_thread(gpus.holders)
        held = [holder for holder in holders if holder.pid in pids]
        if not held:
            return ""
        if time.monotonic() > until:
            return f"dead processes still hold memory of the GPUs {', '.join(h.bus_id for h in held)}"
        await asyncio.sleep(1.0)
