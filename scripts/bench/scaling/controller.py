"""The real controller over steps that are none: `python controller.py RUN REPLICAS EPOCH`. The steps that it would
start are written to the run's `steps` pipe, for agents.py to pretend."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from collections.abc import Sequence

from agents import RANKS  # which lies beside this file

from slurm_ft.channel import Server
from slurm_ft.controller.controller import Controller
from slurm_ft.controller.main import prepare
from slurm_ft.core.spec import Budget, Policy, ReplicaSpec, RunSpec
from slurm_ft.launch.base import Ended, Request
from slurm_ft.lease import Lease, LeaseHolder
from slurm_ft.paths import RunPaths


class Step:
    """A step whose processes are pretended elsewhere."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._over = asyncio.Event()

    async def wait(self) -> Ended:
        await self._over.wait()
        return Ended(0, "the step ended")

    async def terminate(self) -> None:
        self._over.set()

    kill = terminate

    def mark_agents_exited(self) -> None:
        self._over.set()

    detach = mark_agents_exited


class PretendedLauncher:
    allocation = None
    can_probe_hosts = False

    def __init__(self, pipe: int) -> None:
        self._pipe, self._pid = pipe, 1 << 22  # above all numbers of processes
        self.note = print

    def keeper_steps(self, hosts: Sequence[str]) -> list[list[str]]:
        return []

    def launch(self, request: Request) -> Step:
        self._pid += 1
        os.write(self._pipe, f"{request.replica} {request.step}\n".encode())
        return Step(self._pid)

    def adopt(self, request: Request, pid: int) -> Step:
        return Step(pid)

    def health_check_command(self, host: str, command: str) -> tuple[list[str], dict[str, str]]:
        return ["true"], {}


async def main(root: str, replicas: int, epoch: int) -> int:
    paths = RunPaths(root)
    prepare(replicas)
    hosts = [f"node{number:05d}" for number in range(replicas)]
    policy = Policy(in_place=Budget(10**6, 600.0))  # for as many failures as are asked for
    spec = RunSpec("scale", ReplicaSpec(("./train",), ranks_per_host=RANKS), replicas, cluster="local", policy=policy)
    holder = LeaseHolder(Lease.share(paths.lease, epoch))
    server = Server(paths, "127.0.0.1", epoch)
    launcher = PretendedLauncher(os.open(paths.root / "steps", os.O_RDWR))
    return await Controller(paths, spec, launcher, server, "scale", holder).run(hosts, "1", hosts[0])


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    sys.exit(asyncio.run(main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))))
