"""Processes that we start: what is done before their program begins, what we call their end, and what they leave."""

from __future__ import annotations

import contextlib
import ctypes
import os
import resource
import signal
from collections.abc import Callable, Collection
from pathlib import Path
from typing import BinaryIO

_PR_SET_PDEATHSIG = 1
_libc = ctypes.CDLL(None, use_errno=True)


def signal_main_thread(pid: int, number: int) -> bool:
    """Send a signal that only the main thread may handle. Returns False on failure, or before glibc 2.30."""
    return hasattr(_libc, "tgkill") and _libc.tgkill(pid, pid, number) == 0


def die_with_parent(
    parent: int, number: signal.Signals = signal.SIGKILL, cpus: Collection[int] = (), ignored_signal: int = 0
) -> Callable[[], None]:
    """A preexec_fn: the child gets `number` when its parent dies, and runs on `cpus` only (all if none). It is deaf to
    `ignored_signal`, unless its program asks for that signal.

    The parent may die between the fork and the call, so its number is looked at once more.
    """

    def prepare() -> None:
        _libc.prctl(_PR_SET_PDEATHSIG, number)
        if os.getppid() != parent:
            os.kill(os.getpid(), number)
        if ignored_signal:
            signal.signal(ignored_signal, signal.SIG_IGN)
        if cpus:
            with contextlib.suppress(OSError):
                os.sched_setaffinity(0, cpus)

    return prepare


def find_host_pid(parent: int, pid: int, proc: Path = Path("/proc")) -> int:
    """The number here of a child that knows itself by the number `pid`, in a container with numbers of its own; 0 when
    it has ended."""
    with contextlib.suppress(OSError):
        for child in (proc / str(parent) / "task" / str(parent) / "children").read_text().split():
            with contextlib.suppress(OSError):
                status = (proc / child / "status").read_text()
                if int(status.partition("NSpid:")[2].partition("\n")[0].split()[-1]) == pid:
                    return int(child)
    return 0


FILES_PER_AGENT, BASE_FILES = 4, 256
"""Open files for each agent (its connection, the process that stands for its step, a log that is being opened), and for
all else."""


def raise_open_file_limit(agents: int) -> None:
    """Let this process open as many files as so many agents need, if that may be. No more than that: the programs that
    it starts have the same limit, and some of them go through all numbers below it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = FILES_PER_AGENT * agents + BASE_FILES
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


def has_signal_handler(pid: int, number: int) -> bool:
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
