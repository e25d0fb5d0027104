"""`python controller.py RUN REPLICAS EPOCH` runs the real controller with a fake launcher, which writes each job step
to the run's `steps` pipe for agents.py to simulate."""

from __future__ import annotations

import asyncio
import logging
import os
import sys

from agents import RANKS  # in this directory

from slurm_ft.controller.controller import Controller
from slurm_ft.controller.main import prepare
from slurm_ft.core.spec import Budget, Policy, ReplicaSpec, RunSpec
from slurm_ft.launch.base import Ended, Launchable, Launcher
from slurm_ft.run_folder.lease import Lease, LeaseHolder
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.wire.channel import Server


class Step:
    """A job step that agents.py simulates."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._ended = asyncio.Event()

    async def wait(self) -> Ended:
        await self._ended.wait()
        return Ended(0, "the step ended")

    async def terminate(self) -> None:
        self._ended.set()

    kill = terminate

    def mark_agents_exited(self) -> None:
        self._ended.set()

    detach = mark_agents_exited


class FakeLauncher(Launcher):
    def __init__(self, pipe: int) -> None:
        super().__init__()
        self._pipe = pipe
        self._pid = 1 << 22  # above any real pid

    def launch(self, request: Launchable) -> Step:
        self._pid += 1
        os.write(self._pipe, f"{request.replica} {request.step}\n".encode())
        return Step(self._pid)

    def adopt(self, request: Launchable, pid: int) -> Step:
        return Step(pid)

    def health_check_command(self, host: str, command: str) -> tuple[list[str], dict[str, str]]:
        return ["true"], {}


async def main(root: str, replicas: int, epoch: int) -> int:
    paths = RunPaths(root)
    prepare(replicas)
    hosts = [f"node{number:05d}" for number in range(replicas)]
    policy = Policy(in_place=Budget(10**6, 600.0))  # enough for any --failures
    spec = RunSpec("scale", ReplicaSpec(("./train",), ranks_per_host=RANKS), replicas, cluster="local", policy=policy)
    holder = LeaseHolder(Lease.share(paths.lease, epoch))
    server = Server(paths, "127.0.0.1", epoch)
    launcher = FakeLauncher(os.open(paths.root / "steps", os.O_RDWR))
    return await Controller(paths, spec, launcher, server, "scale", holder).run(hosts, "1", hosts[0])


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    sys.exit(asyncio.run(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))))
