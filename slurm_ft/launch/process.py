"""How a step is started: by `srun` in an allocation (srun.py), or as processes of this machine (local.py). Here is what
both share: the allocation, what to start, how a process is watched, and how a host is checked.

`Session` is `session.json`, written once by a session's first head for heads on other hosts. The first one finds the
job in its surroundings (the batch step); one that takes over runs in a step of its own, and must not depend on what
Slurm says there.

A health check is any command: 0 says fit, anything else unfit, and what it printed says why (`ERROR: ...` first, as
`slurm-ft check` does).
"""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from slurm_ft.processes import open_log, signal_name
from slurm_ft.syscalls import ProcessHandle


def start_detached(argv: Sequence[str], environ: Mapping[str, str], log: Path) -> subprocess.Popen[bytes]:
    """Start a process in a session of its own, so that it outlives us. Raises OSError."""
    with open_log(log) as out:
        return subprocess.Popen(
            argv, env=environ, stdin=subprocess.DEVNULL, stdout=out, stderr=out, start_new_session=True
        )


class WatchedProcess:
    """A process, our child or not, whose end can be awaited, by any number of waiters."""

    def __init__(self, pid: int, child: subprocess.Popen[bytes] | None = None) -> None:
        self.pid = pid
        self._child = child
        self._over = asyncio.Event()
        try:
            self._handle = ProcessHandle(pid)
        except OSError:  # it has ended already
            self._over.set()
        else:
            asyncio.get_running_loop().add_reader(self._handle, self._ended)

    def _ended(self) -> None:
        asyncio.get_running_loop().remove_reader(self._handle)
        self._handle.close()
        self._over.set()

    @property
    def over(self) -> bool:
        return self._over.is_set()

    async def wait(self) -> int | None:
        """The exit code (-n for signal n), or None when the process was not our child."""
        await self._over.wait()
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
