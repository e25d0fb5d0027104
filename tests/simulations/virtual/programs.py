"""The real head, controller, agent, keeper and `join` as virtual programs, and models of the Lighthouse and a rank."""

from __future__ import annotations

import argparse
import asyncio
import errno
import os
import subprocess
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path

from slurm_ft import env
from slurm_ft.agent import main as agent_main
from slurm_ft.controller import main as controller_main
from slurm_ft.core.relaunch import Origin
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import LaunchError, RunFailed, RunFolderError, UsageError
from slurm_ft.head.head import HeadLocation
from slurm_ft.head.session import supervise_run
from slurm_ft.join import guard as join_guard
from slurm_ft.join import heir as join_heir
from slurm_ft.join import shared, stay
from slurm_ft.keeper import respawn, server
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit.takeover import requeue_headless, take_over
from slurm_ft.train.runtime import progress
from slurm_ft.util.files import read_json, write_atomic
from slurm_ft.wire.protocol import DEPUTY_PREFIX
from tests.simulations.virtual.kernel import Process, sleep, wait_until

ROLES = {
    "slurm_ft.agent.main": "agent",
    "slurm_ft.controller.lighthouse.server": "lighthouse",
    "slurm_ft.controller.main": "controller",
    "slurm_ft.join.guard": "guard",
    "slurm_ft.join.heir": "heir",
    "slurm_ft.keeper.server": "respawner",
    "slurm_ft.submit.takeover": "head",
}
IMPORT_SECONDS = 0.2, 1.5
STEP_SECONDS = 2.0


def role_of(argv: list[str]) -> str:
    if argv[-1].startswith(f"--standby={DEPUTY_PREFIX}") and argv[0] != "srun":
        return "deputy"
    if argv[1:2] == ["-m"]:
        return ROLES[argv[2]]
    return "probe" if argv[1:2] == ["-c"] else argv[0]


def run(program: Callable[[Process], int | None], process: Process) -> int | None:
    """A run may fail, and a program may crash on a full disk. Any other exception fails the story."""
    try:
        return program(process)
    except RunFailed as error:
        return error.exit_code
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
        process.kernel.trace(f"{process} raises {error!r}")
        return 1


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
        try:
            return take_over(paths, options.epoch, options.host, options.address)
        except LaunchError as error:  # as in its `main`; an agent then starts another head
            return error.exit_code
    location = HeadLocation(os.environ["SLURM_JOB_ID"], tuple(options.hosts.split(",")), process.host, process.host)
    return supervise_run(paths, location)


def join(process: Process) -> int:
    """In a task of a job array, it is `slurm-ft run --jobs N`."""
    paths = RunPaths(_options(process).run_dir)
    try:
        if process.job.task:
            spec = RunSpec.from_json(read_json(paths.spec))
            location = HeadLocation(process.job.id, process.job.allocated, process.host, process.host)
            return shared.take_part(paths, spec, location, lambda has_session: nullcontext())
        stay.join(stay.JoinRequest(lambda: paths))
    except (UsageError, RunFolderError) as error:
        process.kernel.trace(f"{process} raises {error!r}")
        return error.exit_code
    return 0


def guard(process: Process) -> None:
    _options(process)
    join_guard.guard(*process.argv[3:])


def heir(process: Process) -> None:
    _options(process)
    join_heir.inherit(*process.argv[3:])


def controller(process: Process) -> int:
    return asyncio.run(controller_main._main(_options(process)))


def agent(process: Process) -> int:
    return asyncio.run(agent_main._main(_options(process, replica=None, standby="", step=0, host=None)))


deputy = agent


def lighthouse(process: Process) -> None:
    write_atomic(Path(_options(process).address_file), f"http://{process.host}:1")
    wait_until(lambda: False, [])


def probe(process: Process) -> None:
    """A health check, which passes."""


def connect_to_agent() -> progress.Channel:
    agent = progress.Channel(os.environ[env.SOCKET])
    agent.send("attached", trains=True)
    return agent


def respawner(process: Process) -> int:
    """The task of the keepers' job step. Like keeper/respawn.py, it replaces its child when that is killed."""
    _options(process)
    for _ in range(respawn.MAX_STARTS):
        child = subprocess.Popen(["keeper", *process.argv[3:], f"--host={process.host}"])
        for number in server.STOP_SIGNALS:
            process.handlers[number] = partial(process.kernel.processes[child.pid].signal, number)
        if (code := child.wait()) >= 0:
            return code
    return 1


def keeper(process: Process) -> int:
    return server.main()


class Training:
    """The user's program. Its ranks do not wait for each other, and train until the story sets `finished`."""

    def __init__(self) -> None:
        self.finished = False
        self.commits: dict[int, list[int]] = {}  # the steps that each process has committed, by PID

    def rank(self, process: Process) -> None:
        kernel = process.kernel
        commits = self.commits[process.pid] = []
        sleep(kernel.rng.uniform(*IMPORT_SECONDS))
        agent = connect_to_agent()
        if os.environ.get(env.LAYOUT_CHECK) == Origin.MIN_REPLICAS:  # a wrong guess, so the rank waits to be killed
            agent.send("replica_use", use="unaware", waits=True)
            wait_until(lambda: False, [])
        while not self.finished:
            sleep(STEP_SECONDS - kernel.now % STEP_SECONDS)
            step = int(kernel.now / STEP_SECONDS)
            agent.send("progress", step=step)
            agent.send("commit", committed=True, step=step, quorum_id=1)
            commits.append(step)
