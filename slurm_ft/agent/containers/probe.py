"""Test-starts a run's container, so that an unusable image is reported before any rank starts."""

from __future__ import annotations

import asyncio
import os
import socket

from slurm_ft.agent.containers import runtimes
from slurm_ft.agent.containers.process import ContainerProcess
from slurm_ft.agent.containers.runtimes import Container
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.node.gpus import all_gpus
from slurm_ft.run_folder.paths import RunPaths

PROBE_TIMEOUT = 20.0
"""Seconds to wait for the test container. Must be less than the startup timeout of a local run
(submit/local_run.py). A timeout is not an error, because pulling an image can take longer."""


def check_container(spec: RunSpec, paths: RunPaths, host: str) -> None:
    """Test-starts the run's container on this node. Raises UsageError if ranks cannot run in it."""
    platform = next((gpu.platform for gpu in all_gpus()), "")
    container = runtimes.prepare_container(spec, paths, host, f"slurm-ft-probe-{os.getpid()}", platform)
    python, _ = runtimes.container_argv(spec.replica.command, ())
    asyncio.run(probe_container(container, python))


async def probe_container(container: Container, python: str) -> None:
    result: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    def on_ready(connection: socket.socket) -> None:
        connection.close()
        result.set_result("")

    def on_error(reason: str) -> None:
        if not result.done():
            result.set_result(reason)

    process = ContainerProcess(container, python, None, on_ready, on_error)
    try:
        async with asyncio.timeout(PROBE_TIMEOUT):
            reason = await result
    except TimeoutError:
        return
    finally:
        process.kill()
        process.wait()
    if reason:
        raise UsageError(f"cannot run ranks in this container: {reason}", "see `slurm-ft docs install containers`")
