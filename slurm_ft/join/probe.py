"""Runs probe_task.py on the nodes of this job, in one short job step."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from collections.abc import Sequence

from slurm_ft.health.pairs import end_step
from slurm_ft.join import probe_task
from slurm_ft.join.probe_task import NodeReport
from slurm_ft.launch.base import JobAllocation
from slurm_ft.launch.slurm.srun_command import PROBE_OPTIONS, helper_argv, step_environment
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.own_python import own_python

STEP_TIMEOUT = 20.0


async def probe_nodes(
    paths: RunPaths, allocation: JobAllocation, hosts: Sequence[str], entries: Sequence[str]
) -> dict[str, NodeReport]:
    """Has each node connect to the controller and to the listeners `entries`.

    Returns the reports by node. It lacks those on which Slurm has not run the task within STEP_TIMEOUT.
    """
    task = [*own_python(), "-m", probe_task.__name__, str(paths.root), *entries]
    # Like a replica's job step, it gets the GPUs and the VNIs.
    argv = helper_argv(allocation, "sft-check-join", hosts, task, *allocation.gpus, "--no-kill", *PROBE_OPTIONS)
    try:
        client = await asyncio.create_subprocess_exec(
            *argv,
            env=step_environment(os.environ, ""),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            start_new_session=True,  # Ctrl-C is for this process
        )
    except OSError:
        return {}
    assert client.stdout is not None
    reports: dict[str, NodeReport] = {}
    try:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STEP_TIMEOUT):
                while len(reports) < len(hosts) and (line := await client.stdout.readline()):
                    if line.startswith(probe_task.PREFIX.encode()):  # a site's task prolog may print too
                        report = json.loads(line[len(probe_task.PREFIX) :])
                        reports[report["host"]] = report
    finally:
        await end_step(client, has_finished=len(reports) == len(hosts))
    return reports
