"""Steps as processes of this machine: for a laptop, and for tests. Needs no root and no network.

A local host is a name. A step is `localstep.py` in a session of its own with one agent per host. Its
processes carry its marker in their environment; when it has ended, whatever still carries it is killed, so
that nothing of an attempt outlives it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from slurm_ft import env
from slurm_ft.errors import LaunchError
from slurm_ft.launch.base import Allocation, Ended, Request
from slurm_ft.launch.health_check import check_argv, check_environment
from slurm_ft.launch.process import WatchedProcess, describe_exit, start_detached
from slurm_ft.staging.layout import start_argv
from slurm_ft.syscalls import ProcessHandle

STEP_SCRIPT = str(Path(__file__).with_name("localstep.py"))


def hosts(count: int) -> list[str]:
    return [f"local{index}" for index in range(count)]


class LocalLauncher:
    allocation: Allocation | None = None
    can_probe_hosts = False

    def __init__(self, copy: str = "") -> None:
        self._copy = copy
        self.note: Callable[[str], None] = print

    def keeper_steps(self, hosts: Sequence[str]) -> list[list[str]]:
        return [[host] for host in hosts]

    def launch(self, request: Request) -> LocalStep:
        agent = start_argv(self._copy, request.agent_argv())
        argv = start_argv(self._copy, [sys.executable, STEP_SCRIPT, *request.hosts, "--", *agent])
        try:
            process = start_detached(argv, {**os.environ, env.STEP: _step_marker(request)}, request.log)
        except OSError as error:
            raise LaunchError(f"a local step cannot be started: {error}") from None
        return LocalStep(request, WatchedProcess(process.pid, process))

    def health_check_command(self, host: str, command: str) -> tuple[list[str], dict[str, str]]:
        return check_argv(command), check_environment({**os.environ, env.HOST: host})

    def adopt(self, request: Request, pid: int) -> LocalStep:
        alive = _Member.find(pid, _step_marker(request)) is not None
        return LocalStep(request, WatchedProcess(pid if alive else 0), pid)


def _step_marker(request: Request) -> str:
    """What the processes of a step have in their environment, and no others."""
    return f"{request.paths.root}#{request.name}#"  # so that no marker is the beginning of another


class LocalStep:
    """A step on this machine; its first process has the number `pid` and leads the session `pid`."""

    def __init__(self, request: Request, leader: WatchedProcess, pid: int = 0) -> None:
        self.pid = pid or leader.pid
        self._marker = _step_marker(request)
        self._leader = leader

    async def wait(self) -> Ended:
        code = await self._leader.wait()
        while left := members(self._marker):
            for member in left:
                member.kill()
            await asyncio.sleep(0.01)
        return Ended(code, f"the step {describe_exit(code)}")

    async def terminate(self) -> None:
        self._leader.signal(signal.SIGTERM)

    async def kill(self, unreachable: bool = False) -> None:
        self._leader.signal(signal.SIGKILL)

    def mark_agents_exited(self) -> None:
        """Its first process tells of its end."""

    def detach(self) -> None:
        """Its first process is the step itself, and needs nobody."""


@dataclass(frozen=True)
class _Member:
    """A living process of a run's steps. Its number alone would not do: numbers are given away again."""

    pid: int
    marker: str

    @staticmethod
    def find(pid: int, marker: str) -> _Member | None:
        """The process, if it lives and its step's marker begins with `marker`."""
        try:
            state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
            environment = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
        except OSError:
            return None
        found = any(item.startswith(f"{env.STEP}={marker}".encode()) for item in environment)
        return _Member(pid, marker) if found and state not in "ZX" else None

    def kill(self) -> None:
        """Kill it, unless its PID has been reused."""
        with contextlib.suppress(OSError), ProcessHandle(self.pid) as handle:
            if _Member.find(self.pid, self.marker) == self:
                handle.send_signal(signal.SIGKILL)


def members(marker: str) -> list[_Member]:
    """The living processes whose step's marker begins with `marker`."""
    found = (_Member.find(int(name), marker) for name in os.listdir("/proc") if name.isdigit())
    return [member for member in found if member is not None]


def sweep(root: Path) -> None:
    """Kill whatever is left of a run's steps on this machine."""
    for member in members(f"{root}#"):
        member.kill()
