from __future__ import annotations

import asyncio
import os
import socket

from slurm_ft.containers import runtimes
from slurm_ft.containers.process import ContainerProcess
from slurm_ft.containers.runtimes import Container
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.gpus import all_gpus
from slurm_ft.paths import RunPaths

PROBE_TIMEOUT = 20.0
"""Seconds for a container to come up before a run begins; less than a run on this machine has to start
(submit/local_run.py). An image that has to be fetched may take longer, and the ranks wait for it."""


def check_container(spec: RunSpec, paths: RunPaths, host: str) -> None:
    """Try a run's container on this host before there are ranks. Raises UsageError where none could run in it."""
    if spec.replica.image:
        platform = next((gpu.platform for gpu in all_gpus()), "")
        inside = runtimes.prepare_container(spec, paths, host, f"slurm-ft-look-{os.getpid()}", platform)
        python, _ = runtimes.container_argv(spec.replica.command, ())
        asyncio.run(probe_container(inside, python))


async def probe_container(inside: Container, python: str) -> None:
    answer: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    def enter(connection: socket.socket) -> None:
        connection.close()
        answer.set_result("")

    def fail(why: str) -> None:
        if not answer.done():
            answer.set_result(why)

    entrance = ContainerProcess(inside, python, None, enter, fail)
    try:
        why = await asyncio.wait_for(answer, PROBE_TIMEOUT)
    except TimeoutError:
        return
    finally:
        entrance.kill()
        entrance.wait()
    if why:
        raise UsageError(f"no rank can run in this container: {why}", "see docs/containers.md")
