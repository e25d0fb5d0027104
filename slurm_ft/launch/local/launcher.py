"""Runs job steps as processes on this machine, for laptops and tests. Needs neither root nor a network.

A local node is only a name. A job step is a detached `step.py`, with one agent per node. All of its
processes inherit a marker in their environment. When the job step exits, every process with that marker is killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from slurm_ft import env
from slurm_ft.launch.base import KEEPER_MODULE, Ended, KeeperStepRequest, Launchable, Launcher
from slurm_ft.launch.coupling import CoupledStep
from slurm_ft.launch.health_check import check_argv, check_environment
from slurm_ft.launch.keeper import LocalKeeper, start_local_keeper, start_service
from slurm_ft.launch.process import WatchedProcess, describe_exit, watch_if_same
from slurm_ft.launch.staging.mirror import start_argv
from slurm_ft.util import procfs
from slurm_ft.util.own_python import own_python
from slurm_ft.util.syscalls import ProcessHandle

STEP_MODULE = "slurm_ft.launch.local.step"
AGENT_DIED = re.compile(r"the agent on (\S+) exited with code ")


def hosts(count: int) -> list[str]:
    return [f"local{index}" for index in range(count)]


class LocalLauncher(Launcher):
    def __init__(self, staging_dir: str = "") -> None:
        super().__init__()
        self._staging_dir = staging_dir

    def keeper_steps(self, hosts: Sequence[str]) -> list[list[str]]:
        return [[host] for host in hosts]

    def start_keepers(self, request: KeeperStepRequest) -> LocalKeeper:
        return start_local_keeper(request)

    def adopt_keepers(self, request: KeeperStepRequest, pid: int) -> LocalKeeper:
        return LocalKeeper(watch_if_same(pid, KEEPER_MODULE))

    def launch(self, request: Launchable) -> LocalJobStep:
        agent = start_argv(self._staging_dir, request.agent_argv())
        argv = start_argv(self._staging_dir, [*own_python(), "-m", STEP_MODULE, *request.hosts, "--", *agent])
        return LocalJobStep(request, start_service(argv, {**os.environ, env.STEP: _step_marker(request)}, request.log))

    def health_check_command(self, host: str, command: str) -> tuple[list[str], dict[str, str]]:
        return check_argv(command), check_environment({**os.environ, env.HOST: host})

    def adopt(self, request: Launchable, pid: int) -> LocalJobStep:
        alive = _Member.find(pid, _step_marker(request)) is not None
        return LocalJobStep(request, WatchedProcess(pid if alive else 0), pid)


def _step_marker(request: Launchable) -> str:
    """Returns the environment value that identifies the processes of this job step."""
    return f"{request.paths.root}#{request.name}#"  # the final '#' keeps a marker from being another's prefix


class LocalJobStep(CoupledStep):
    """A job step on this machine. `pid` is its first process, the parent of its agents."""

    def __init__(self, request: Launchable, leader: WatchedProcess, pid: int = 0) -> None:
        self.pid = pid or leader.pid
        self._marker = _step_marker(request)
        self._request = request
        self._leader = leader

    async def wait(self) -> Ended:
        code = await self._wait_coupled(self._request, self._leader, AGENT_DIED, signal.SIGQUIT)
        while survivors := members(self._marker):
            for member in survivors:
                member.kill()
            await asyncio.sleep(0.01)
        return Ended(code, f"the job step {describe_exit(code)}")

    async def terminate(self) -> None:
        self._leader.signal(signal.SIGTERM)

    async def kill(self, unreachable: bool = False) -> None:
        self._leader.signal(signal.SIGKILL)


@dataclass(frozen=True)
class _Member:
    """A live process of a local job step. The marker guards against PID reuse."""

    pid: int
    marker: str

    @staticmethod
    def find(pid: int, marker: str) -> _Member | None:
        """Returns process `pid` if it is alive and its marker starts with `marker`."""
        try:
            environ = procfs.environ(pid)
        except OSError:
            return None
        is_marked = environ.get(env.STEP, "").startswith(marker)
        return _Member(pid, marker) if is_marked and procfs.is_running(pid) else None

    def kill(self) -> None:
        """Kills the process, unless its PID has been reused."""
        with contextlib.suppress(OSError), ProcessHandle(self.pid) as handle:
            if _Member.find(self.pid, self.marker) == self:
                handle.send_signal(signal.SIGKILL)


def members(marker: str) -> list[_Member]:
    """Returns the live processes whose marker starts with `marker`."""
    candidates = (_Member.find(pid, marker) for pid in procfs.pids())
    return [member for member in candidates if member is not None]


def sweep(root: Path) -> None:
    """Kills all remaining processes of the run's job steps on this machine."""
    for member in members(f"{root}#"):
        member.kill()
