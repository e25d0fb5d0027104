"""Starts keepers. They run outside the replicas' job steps, so their memory survives a replica's restart."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from slurm_ft import env
from slurm_ft.errors import LaunchError
from slurm_ft.launch.base import Allocation, Ended, Request, StepHandle
from slurm_ft.launch.process import WatchedProcess, describe_exit, start_detached
from slurm_ft.launch.slurm.srun import SrunStep, StepListing, watch_if_same
from slurm_ft.launch.slurm.srun_command import INDEPENDENT_TASKS, helper_argv, step_environment
from slurm_ft.run_folder.paths import RunPaths

KEEPER_MODULE = "slurm_ft.keeper.server"


@dataclass(frozen=True)
class KeeperRequest:
    """A request for one keeper on each of `hosts`. `start` numbers the keeper launches of a run, from 1."""

    paths: RunPaths
    hosts: tuple[str, ...]
    start: int
    orphan_timeout: float
    copies: int = 1

    @classmethod
    def of(
        cls, paths: RunPaths, hosts: Sequence[str], start: int, orphan_timeout: float, copies: int = 1
    ) -> KeeperRequest:
        return cls(paths, tuple(hosts), start, orphan_timeout, copies)

    @property
    def name(self) -> str:
        return f"sft-keeper-{self.start}"

    @property
    def log(self) -> Path:
        return self.paths.root / "keeper.log"

    def agent_argv(self) -> list[str]:
        options = (f"--run-dir={self.paths.root}", f"--orphan-timeout={self.orphan_timeout:g}")
        copies = (f"--copies={self.copies}",) if self.copies > 1 else ()
        return [sys.executable, "-m", KEEPER_MODULE, *options, *copies]


def keeper_argv(request: Request, allocation: Allocation, cpus: int = 1) -> list[str]:
    """Returns the srun command line for keepers, or for another service that runs beside the replicas.

    This job step survives the loss of a node or a task. The keepers' memory is charged to its cgroup.
    """
    options = ("--gres=none", "--exact", "--no-kill", *INDEPENDENT_TASKS)
    return helper_argv(allocation, request.name, request.hosts, request.agent_argv(), *options, cpus=cpus)


def launch_service_step(request: Request, allocation: Allocation, cpus: int = 1) -> list[StepHandle]:
    """Starts a job step for keepers or a similar service. Raises LaunchError if srun cannot start."""
    environ = step_environment(os.environ, str(request.paths.root))
    process = _start_keeper(keeper_argv(request, allocation, cpus), environ, request.log)
    return [SrunStep(request, StepListing(allocation.slurm_id), WatchedProcess(process.pid, process))]


def launch_local_keepers(request: KeeperRequest) -> list[StepHandle]:
    """Starts one local keeper per node name, marked so that `local.sweep` finds it. Raises LaunchError."""
    handles: list[StepHandle] = []
    for host in request.hosts:
        environ = {**os.environ, env.STEP: f"{request.paths.root}#keeper.{host}"}
        process = _start_keeper([*request.agent_argv(), f"--host={host}"], environ, request.log)
        handles.append(LocalKeeper(WatchedProcess(process.pid, process)))
    return handles


def _start_keeper(argv: list[str], environ: dict[str, str], log: Path) -> subprocess.Popen[bytes]:
    try:
        return start_detached(argv, environ, log)
    except OSError as error:
        raise LaunchError(f"`{argv[0]}` cannot be started: {error.strerror}") from None


class LocalKeeper:
    def __init__(self, watched: WatchedProcess) -> None:
        self.pid = watched.pid
        self._watched = watched

    async def wait(self) -> Ended:
        code = await self._watched.wait()
        return Ended(code, f"the keeper {describe_exit(code)}")

    async def terminate(self) -> None:
        self._watched.signal(signal.SIGTERM)

    async def kill(self, unreachable: bool = False) -> None:
        self._watched.signal(signal.SIGKILL)

    def mark_agents_exited(self) -> None:
        """Does nothing: a keeper has no agents."""

    def detach(self) -> None:
        """Does nothing: a local keeper has no client process."""


def adopt_keeper(request: KeeperRequest, allocation: Allocation | None, pid: int) -> StepHandle:
    """Returns a handle for a local keeper or a keeper job step that an earlier controller started."""
    watched = watch_if_same(pid, KEEPER_MODULE)
    return LocalKeeper(watched) if allocation is None else SrunStep(request, StepListing(allocation.slurm_id), watched)
