"""What virtual processes run: the real head, controller and agent, and models of the Lighthouse and of a rank."""

from __future__ import annotations

import argparse
import asyncio
import os
from pathlib import Path

from slurm_ft import env
from slurm_ft.agent import main as agent_main
from slurm_ft.controller import main as controller_main
from slurm_ft.core.relaunch import Origin
from slurm_ft.head.head import HeadLocation
from slurm_ft.head.session import supervise_run
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit.takeover import requeue_headless, take_over
from slurm_ft.util.files import write_atomic
from tests.virtual.kernel import Process, sleep, wait_until
from tests.virtual.network import Network
from tests.virtual.slurm import JOB

ROLES = {
    "slurm_ft.agent.main": "agent",
    "slurm_ft.controller.lighthouse.server": "lighthouse",
    "slurm_ft.controller.main": "controller",
    "slurm_ft.submit.takeover": "head",
}
IMPORT_SECONDS = 0.2, 1.5
STEP_SECONDS = 2.0


def role_of(argv: list[str]) -> str:
    if argv[1:2] == ["-m"]:
        return ROLES[argv[2]]
    return "probe" if argv[1:2] == ["-c"] else argv[0]


def _options(process: Process, **defaults) -> argparse.Namespace:
    """Spends the time of Python's imports, then parses the command line."""
    sleep(process.kernel.rng.uniform(*IMPORT_SECONDS))
    pairs = (word.removeprefix("--").partition("=") for word in process.argv if word.startswith("--"))
    given = {name.replace("-", "_"): int(value) if value.isdigit() else value for name, _, value in pairs}
    return argparse.Namespace(**defaults | given)


def head(process: Process) -> int:
    options = _options(process, epoch=0, hosts="")
    paths = RunPaths(options.run_dir)
    if not options.epoch and not options.hosts:
        requeue_headless(paths)
        return 0
    if options.epoch:
        return take_over(paths, options.epoch, options.host, options.address)
    return supervise_run(paths, HeadLocation(JOB, tuple(options.hosts.split(",")), process.host, process.host))


def controller(process: Process) -> int:
    return asyncio.run(controller_main._main(_options(process)))


def agent(process: Process) -> int:
    return asyncio.run(agent_main._main(_options(process, replica=None, standby="", step=0, host=None)))


def lighthouse(process: Process) -> None:
    write_atomic(Path(_options(process).address_file), f"http://{process.host}:1")
    wait_until(lambda: False, [])


def probe(process: Process) -> None:
    """A health check, which passes."""


class Training:
    """The user's program. Its ranks do not wait for each other, and train until the story sets `finished`."""

    def __init__(self, network: Network) -> None:
        self._network = network
        self.finished = False
        self.commits: dict[int, list[int]] = {}  # the steps that each process has committed, by PID

    def rank(self, process: Process) -> None:
        kernel = process.kernel
        socket = self._network.rank_sockets[os.environ[env.SOCKET]]
        rank = int(os.environ["RANK"])
        commits = self.commits[process.pid] = []
        sleep(kernel.rng.uniform(*IMPORT_SECONDS))
        if os.environ.get(env.LAYOUT_CHECK) == Origin.MIN_REPLICAS:  # a wrong guess, so the rank waits to be killed
            socket.deliver(rank, {"type": "replica_use", "use": "unaware", "waits": True, "m": kernel.now})
            wait_until(lambda: False, [])
        while not self.finished:
            sleep(STEP_SECONDS - kernel.now % STEP_SECONDS)
            step = int(kernel.now / STEP_SECONDS)
            socket.deliver(rank, {"type": "progress", "step": step, "m": kernel.now})
            socket.deliver(rank, {"type": "commit", "committed": True, "step": step, "quorum_id": 1, "m": kernel.now})
            commits.append(step)
