"""Processes that we start: what is done before their program begins, what we call their end, and what they leave."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import json
import os
import re
import resource
import shutil
import signal
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import BinaryIO

from slurm_ft.paths import RunPaths

_PR_SET_PDEATHSIG = 1
_libc = ctypes.CDLL(None, use_errno=True)


def signal_main_thread(pid: int, number: int) -> bool:
    """Send a signal that only the main thread may handle. Returns False on failure, or before glibc 2.30."""
    return hasattr(_libc, "tgkill") and _libc.tgkill(pid, pid, number) == 0


def die_with_parent(
    parent: int, number: signal.Signals = signal.SIGKILL, cpus: Collection[int] = (), unheard: int = 0
) -> Callable[[], None]:
    """A preexec_fn: the child gets `number` when its parent dies, and runs on `cpus` only (all if none). It is deaf to
    `unheard`, unless its program asks for that signal.

    The parent may die between the fork and the call, so its number is looked at once more.
    """

    def prepare() -> None:
        _libc.prctl(_PR_SET_PDEATHSIG, number)
        if os.getppid() != parent:
            os.kill(os.getpid(), number)
        if unheard:
            signal.signal(unheard, signal.SIG_IGN)
        if cpus:
            with contextlib.suppress(OSError):
                os.sched_setaffinity(0, cpus)

    return prepare


def child_called(parent: int, pid: int, proc: Path = Path("/proc")) -> int:
    """The number here of a child that knows itself by the number `pid`, in a container with numbers of its own; 0 when
    it has ended."""
    with contextlib.suppress(OSError):
        for child in (proc / str(parent) / "task" / str(parent) / "children").read_text().split():
            with contextlib.suppress(OSError):
                status = (proc / child / "status").read_text()
                if int(status.partition("NSpid:")[2].partition("\n")[0].split()[-1]) == pid:
                    return int(child)
    return 0


FILES_EACH, FILES_BESIDE = 4, 256
"""Open files for each agent (its connection, the process that stands for its step, a log that is being opened), and for
all else."""


def allow_files(agents: int) -> None:
    """Let this process open as many files as so many agents need, if that may be. No more than that: the programs that
    it starts have the same limit, and some of them go through all numbers below it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = FILES_EACH * agents + FILES_BESIDE
    most = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    if soft != resource.RLIM_INFINITY and most > soft:
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, hard))


def open_log(path: Path) -> BinaryIO:
    """The log of a process, to append to; /dev/null when it cannot be opened. What a process writes is not
    worth the process: on a full disk it runs without a log."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        return open(path, "ab")
    except OSError:
        return open(os.devnull, "ab")


def catches(pid: int, number: int) -> bool:
    """Has this process a handler for the signal?"""
    with contextlib.suppress(OSError, ValueError, IndexError):
        mask = Path(f"/proc/{pid}/status").read_text().partition("SigCgt:")[2].split()[0]
        return bool(int(mask, 16) >> (number - 1) & 1)
    return False


def signal_name(number: int) -> str:
    """SIGKILL for 9; real-time signals have no names."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


TAIL_BYTES = 4000


def read_error(path: Path) -> tuple[str, str]:
    """(message, traceback) from torch elastic's error file; empty when there is none."""
    try:
        message = json.loads(path.read_text(encoding="utf-8"))["message"]
    except (OSError, ValueError, KeyError, TypeError):
        return "", ""
    if not isinstance(message, dict):
        return str(message or ""), ""
    extra = message.get("extraInfo") or {}
    return str(message.get("message", "")), str(extra.get("py_callstack", ""))[-TAIL_BYTES:]


def tail(path: Path) -> str:
    """The end of a log, for a rank that left no traceback."""
    try:
        with open(path, "rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - TAIL_BYTES))
            return "\n".join(file.read().decode("utf-8", errors="replace").splitlines()[-20:])
    except OSError:
        return ""


def left_by(paths: RunPaths, replica: int, attempt: int, rank: int) -> tuple[str, str]:
    """A rank's exception in one line, and its traceback; without one the end of its log."""
    message, traceback = read_error(paths.error(replica, attempt, rank))
    return message, traceback or tail(paths.rank_log(replica, attempt, rank))


WITHIN = 3.0
"""Seconds for py-spy to look at all ranks of a host, side by side."""


async def by_pyspy(ranks: Mapping[int, Path], program: str | None = None) -> None:
    """Append the stacks of these processes (pid -> log), native code included. Does nothing without py-spy, which needs
    the right to trace a process of the same user; some systems give it to root alone."""
    program = program or shutil.which("py-spy")
    if program is None:
        return
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(WITHIN):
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


UNLIMITED = 1 << 60
"""A limit above this is none: cgroup 1 writes the largest number of pages."""


class OomWatch:
    """Was a rank killed for lack of memory? The kernel counts such kills per control group (cgroup 2: `memory.events`,
    cgroup 1: `memory.oom_control`), and the agent and its ranks are in one. Where no group tells, the host's count is a
    hint only. `root` is the file system's, for tests."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._host, self._groups = root / "proc/vmstat", _groups(root)
        self.begin()

    def begin(self) -> None:
        """Forget what was before: a new attempt starts."""
        self._before = [_kills(*_counters(group)) for group in self._groups]
        self._host_before = _kills(self._host)

    def words(self) -> str:
        """How the kernel killed for lack of memory since `begin`, or ''."""
        for group, before in zip(self._groups, self._before, strict=True):
            if _kills(*_counters(group)) > before:
                limit = next((size for place in self._groups if (size := _limit(place))), 0)
                return f"for lack of memory ({f'the limit is {_size(limit)}' if limit else 'of its control group'})"
        if _kills(self._host) > self._host_before:
            return "perhaps for lack of memory (the kernel has killed for that on this host meanwhile)"
        return ""


def _groups(root: Path) -> list[Path]:
    """The folder of this process's memory group and those above it, the innermost first."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return []
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers not in ("", "memory") and "memory" not in controllers.split(","):
            continue
        base = root / "sys/fs/cgroup" / ("memory" if controllers else "")
        place = base / path.strip("/")
        found = [at for at in (place, *place.parents) if at == base or base in at.parents]
        groups = [at for at in found if any(path.exists() for path in _counters(at))]
        if groups:
            return groups
    return []


def _counters(group: Path) -> tuple[Path, Path]:
    return group / "memory.events", group / "memory.oom_control"


def _kills(*counters: Path) -> int:
    """What the first of these files that there is counts."""
    return next((_number(path, r"^oom_kill (\d+)$") for path in counters if path.exists()), 0)


def memory_limit(root: Path = Path("/")) -> int:
    """The tightest memory limit of this process's control groups in bytes, 0 for none."""
    return min(filter(None, map(_limit, _groups(root))), default=0)


def _limit(group: Path) -> int:
    """The group's limit in bytes, 0 for none."""
    for name in ("memory.max", "memory.limit_in_bytes"):
        size = _number(group / name, r"^(\d+)$")
        if 0 < size < UNLIMITED:
            return size
    return 0


def _number(path: Path, pattern: str) -> int:
    try:
        found = re.search(pattern, path.read_text(), re.MULTILINE)
    except OSError:
        return 0
    return int(found.group(1)) if found else 0


def _size(size: int) -> str:
    return f"{size / (1 << 30):.1f} GiB" if size >= 1 << 30 else f"{size / (1 << 20):.0f} MiB"
