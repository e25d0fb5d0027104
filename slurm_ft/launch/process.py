"""Starts processes that outlive the controller, and waits for them in asyncio."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from slurm_ft.util import procfs
from slurm_ft.util.processes import open_log, signal_name
from slurm_ft.util.syscalls import ProcessHandle


def start_detached(argv: Sequence[str], environ: Mapping[str, str], log: Path) -> subprocess.Popen[bytes]:
    """Starts a process in a new session, so that it outlives the caller. Raises OSError."""
    with open_log(log) as out:
        return subprocess.Popen(
            argv, env=environ, stdin=subprocess.DEVNULL, stdout=out, stderr=out, start_new_session=True
        )


class WatchedProcess:
    """A process whose exit any number of tasks can await. It need not be a child of this process."""

    def __init__(self, pid: int, child: subprocess.Popen[bytes] | None = None) -> None:
        self.pid = pid
        self._child = child
        self._exited = asyncio.Event()
        try:
            self._handle = ProcessHandle(pid)
        except OSError:  # the process has already exited
            self._exited.set()
        else:
            asyncio.get_running_loop().add_reader(self._handle, self._on_exit)

    def _on_exit(self) -> None:
        asyncio.get_running_loop().remove_reader(self._handle)
        self._handle.close()
        self._exited.set()

    @property
    def over(self) -> bool:
        return self._exited.is_set()

    async def wait(self) -> int | None:
        """Returns the exit code, -N for signal N, or None if the process is not a child of this one."""
        await self._exited.wait()
        return self._child.wait() if self._child is not None else None

    def signal(self, number: int) -> None:
        if not self.over:
            self._handle.send_signal(number)


def describe_exit(code: int | None) -> str:
    if code is None:
        return "ended"
    if code < 0:
        return f"was killed by {signal_name(-code)}"
    return f"exited with code {code}"


def detach_srun(pid: int) -> None:
    """Kills an srun client without ending its job step.

    srun forks a watchdog that cancels the job step when srun dies, so the watchdog is killed first.
    """
    with contextlib.suppress(OSError):
        for watchdog in procfs.main_thread_children(pid):
            os.kill(watchdog, signal.SIGKILL)
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
