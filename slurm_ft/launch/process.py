"""Waits for processes in asyncio, whether or not they are children of this one."""

from __future__ import annotations

import asyncio
import subprocess

from slurm_ft.util import procfs
from slurm_ft.util.processes import signal_name
from slurm_ft.util.syscalls import ProcessHandle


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


def watch_if_same(pid: int, argument: str) -> WatchedProcess:
    """Watches a PID from the event log. It counts as exited unless its command line still contains `argument`."""
    try:
        same = argument in procfs.argv(pid)
    except OSError:
        same = False
    return WatchedProcess(pid if same else 0)


def describe_exit(code: int | None) -> str:
    if code is None:
        return "ended"
    if code < 0:
        return f"was killed by {signal_name(-code)}"
    return f"exited with code {code}"
