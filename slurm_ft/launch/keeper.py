"""Starts keepers. They run outside the replicas' job steps, so their memory survives a replica's restart."""

from __future__ import annotations

import os
import signal
from pathlib import Path

from slurm_ft import env
from slurm_ft.errors import LaunchError
from slurm_ft.launch.base import Ended, KeeperStepRequest, StepHandle
from slurm_ft.launch.detached import start_detached
from slurm_ft.launch.process import WatchedProcess, describe_exit


def start_local_keeper(request: KeeperStepRequest) -> LocalKeeper:
    """Starts the keeper of the request's only node, marked so that `local.sweep` finds it. Raises LaunchError."""
    (host,) = request.hosts
    environ = {**os.environ, env.STEP: f"{request.paths.root}#keeper.{host}"}
    return LocalKeeper(start_service([*request.agent_argv(), f"--host={host}"], environ, request.log))


def start_service(argv: list[str], environ: dict[str, str], log: Path) -> WatchedProcess:
    """Starts a keeper, a similar service or a local job step, or its srun client. Raises LaunchError."""
    try:
        process = start_detached(argv, environ, log)
    except OSError as error:
        raise LaunchError(f"`{argv[0]}` cannot be started: {error.strerror}") from None
    return WatchedProcess(process.pid, process)


class LocalKeeper(StepHandle):
    """The StepHandle of a keeper that is a process on this machine."""

    def __init__(self, watched: WatchedProcess) -> None:
        self.pid = watched.pid
        self._watched = watched

    async def wait(self) -> Ended:
        code = await self._watched.wait()
        return Ended(code, f"the keeper {describe_exit(code)}")

    async def terminate(self) -> None:
        self._watched.signal(KeeperStepRequest.stop_signal)

    async def kill(self, unreachable: bool = False) -> None:
        self._watched.signal(signal.SIGKILL)
