"""Helpers for starting and signaling child processes."""

from __future__ import annotations

import contextlib
import ctypes
import os
import resource
import signal
import subprocess
import sys
from collections.abc import Callable, Collection
from pathlib import Path
from typing import BinaryIO

from slurm_ft.util import procfs
from slurm_ft.util.coherence import open_for_writing

_PR_SET_PDEATHSIG = 1
_libc = ctypes.CDLL(None, use_errno=True)


def avoid_blocking_vfork() -> None:
    """Keeps this process's other threads running while one starts a program, which waits for a stalled file system.

    Early releases of Python 3.11, such as Debian 12's, hold the GIL from vfork until the child's exec.
    """
    if sys.version_info < (3, 12):
        subprocess._USE_VFORK = False  # type: ignore[misc]


def signal_main_thread(pid: int, number: int) -> bool:
    """Sends a signal to a process's main thread. Returns False on failure, or before glibc 2.30."""
    return hasattr(_libc, "tgkill") and _libc.tgkill(pid, pid, number) == 0


def die_with_parent(
    parent: int, number: signal.Signals = signal.SIGKILL, cpus: Collection[int] = (), ignored_signal: int = 0
) -> Callable[[], None]:
    """Returns a `preexec_fn` that makes the child receive signal `number` when its parent dies.

    It also binds the child to `cpus`, if given, and ignores `ignored_signal` until the program installs a handler.
    """

    def prepare() -> None:
        _libc.prctl(_PR_SET_PDEATHSIG, number)
        if os.getppid() != parent:  # the parent died between fork and prctl
            os.kill(os.getpid(), number)
        if ignored_signal:
            signal.signal(ignored_signal, signal.SIG_IGN)
        if cpus:
            with contextlib.suppress(OSError):
                os.sched_setaffinity(0, cpus)

    return prepare


def find_host_pid(parent: int, pid: int, proc: Path = procfs.ROOT) -> int:
    """Returns the host PID of the child of `parent` whose PID inside its container is `pid`, or 0 if it has exited."""
    for child in procfs.main_thread_children(parent, proc):
        with contextlib.suppress(OSError):
            if procfs.pid_in_container(child, proc) == pid:
                return child
    return 0


MAX_DESCRIPTORS = 253
"""Linux passes no more in one packet."""
FILES_PER_AGENT = 4
BASE_FILES = 256
"""File descriptors needed for each agent (its connection, its job step's process, a log), and for everything else.
An agent needs as many for each rank."""


def raise_open_file_limit(agents: int) -> None:
    """Raises the soft limit on open files enough to serve this many agents, up to the hard limit.

    It goes no higher, because child processes inherit the limit and some iterate over all possible descriptors.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = FILES_PER_AGENT * agents + BASE_FILES
    limit = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
    if soft != resource.RLIM_INFINITY and limit > soft:
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))


def open_log(path: Path) -> BinaryIO:
    """Opens a log for appending. Falls back to /dev/null, so that a full disk does not prevent a process from
    starting."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        return open(path, "ab", opener=open_for_writing)
    except OSError:
        return open(os.devnull, "ab")


def redirect_output(stdout: Path, stderr: Path) -> None:
    """Appends this process's output to these files. In a job step, the pipes close when the srun client is gone."""
    for descriptor, path in ((1, stdout), (2, stderr)):
        with open_log(path) as log:
            os.dup2(log.fileno(), descriptor)


def has_signal_handler(pid: int, number: int) -> bool:
    """Returns whether a process has installed a handler for the signal."""
    with contextlib.suppress(OSError):
        return procfs.catches_signal(pid, number)
    return False


def signal_name(number: int) -> str:
    """Returns a name such as SIGKILL, or `signal N` for an unnamed real-time signal."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"
