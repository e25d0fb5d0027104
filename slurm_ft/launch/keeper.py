"""Steps by `srun` inside an allocation: the replicas' and, one on each host beside them, the keepers'.

No SLURM_* variable of the batch step that srun would take for an option is handed on. `SLURM_EXIT_ERROR` tells srun's
own failure from the program's.

The srun client runs in a session of its own, so it outlives the controller. When it is gone (killed, or its host died,
or another head has started it) the step goes on without it: it is *detached*, and nothing is lost but what its agents
would print, and that nobody ends it when one of them fails. It has ended when its agents have said that they leave,
when we have ended it, or when Slurm no longer lists it, which all detached steps are asked about together.
"""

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
from slurm_ft.launch.srun import INDEPENDENT_TASKS, SrunStep, StepListing, srun_argv, step_environment, watch_if_same
from slurm_ft.paths import RunPaths

KEEPER_MODULE = "slurm_ft.keeper.server"


@dataclass(frozen=True)
class KeeperRequest:
    """What to start: a keeper on each of `hosts`, outside of every replica's step, so that those may come and go. Its
    `start` is counted from 1."""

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
    """The srun command line of the keepers' step, or of another that stands beside the replicas. Unlike theirs it does
    not end when one of its hosts dies or one of its tasks ends. What is kept is charged to it. Pure."""
    options = ("--gres=none", "--exact", "--no-kill", "--unbuffered", *INDEPENDENT_TASKS)
    return srun_argv(allocation, request.name, request.hosts, request.agent_argv(), *options, cpus=cpus)


def launch_service_step(request: Request, allocation: Allocation, cpus: int = 1) -> list[StepHandle]:
    """Raises LaunchError when srun cannot be started."""
    environ = step_environment(os.environ, str(request.paths.root))
    process = _start_keeper(keeper_argv(request, allocation, cpus), environ, request.log)
    return [SrunStep(request, StepListing(allocation.slurm_id), WatchedProcess(process.pid, process))]


def launch_local_keepers(request: KeeperRequest) -> list[StepHandle]:
    """Each is a process with the mark by which what is left of a run is found. Raises LaunchError."""
    handles: list[StepHandle] = []
    for host in request.hosts:
        surroundings = {**os.environ, env.STEP: f"{request.paths.root}#keeper.{host}"}
        process = _start_keeper([*request.agent_argv(), f"--host={host}"], surroundings, request.log)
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
        """It has no agents."""

    def detach(self) -> None:
        """Nothing stands for it."""


def adopt_keeper(request: KeeperRequest, allocation: Allocation | None, pid: int) -> StepHandle:
    """Take over a keeper, or a keepers' step, that an earlier controller has started."""
    watched = watch_if_same(pid, KEEPER_MODULE)
    return LocalKeeper(watched) if allocation is None else SrunStep(request, StepListing(allocation.slurm_id), watched)
