"""Makes sure that our job steps get all of the job's GPUs.

Slurm gives a job step first the GPUs that are near the job's unused cores, and then any others. Before 26.05.3, the
second pass of an `--overlap` step may pick the same GPUs again. So the step falls short where the job has GPUs on a
socket without cores, as on shared nodes.

Job steps without `--overlap` are correct, but a replacement would wait until Slurm has given up on a dead node. So one
idle job step without `--overlap`, the *holder*, uses all cores instead. The first pass then picks nothing.
"""

from __future__ import annotations

import contextlib
import os
import re
import select
import signal
import subprocess
from collections.abc import Sequence

from slurm_ft.errors import LaunchError, SlurmFTError
from slurm_ft.launch.base import JobAllocation
from slurm_ft.launch.detached import detach_srun
from slurm_ft.launch.slurm.srun_command import (
    HOLDER_NAME,
    NO_FABRIC,
    PROBE_OPTIONS,
    helper_argv,
    holder_argv,
    step_environment,
)
from slurm_ft.slurm import srun_syntax
from slurm_ft.slurm.client import SlurmClient

STEP_TIMEOUT = 30.0
REPORT_GPUS = 'echo "gpus $SLURMD_NODENAME $SLURM_STEP_GPUS"'
REPORT = re.compile(r"^gpus (\S+) ([0-9,]+)$", re.MULTILINE)
CHOOSES_GPUS = re.compile("gpu|gres|tres")
"""Matches the srun options with which a user may have asked for fewer GPUs."""


def ensure_all_gpus(allocation: JobAllocation, hosts: Sequence[str]) -> bool:
    """Starts the holder if it is needed, and returns whether it did. Raises LaunchError if GPUs are still missing."""
    options, _ = srun_syntax.split(allocation.options)
    if allocation.gpus_per_host < 2 or any(map(CHOOSES_GPUS.search, options)):
        return False
    if not _short_nodes(allocation, hosts):
        return False
    _start_holder(allocation, hosts)
    short = _short_nodes(allocation, hosts)
    if not short:
        return True
    release_holder(allocation)
    host = min(short)
    raise LaunchError(
        f"Slurm gives a job step only {short[host]} of the job's {allocation.gpus_per_host} GPUs on {host}. Before "
        "26.05.3, it does so if some are on a socket where the job has no free cores",
        "add #SBATCH --exclusive or --gres-flags=enforce-binding, and start other job steps with --overlap",
    )


def release_holder(allocation: JobAllocation) -> None:
    """Ends the holder, which keeps any later srun without `--overlap` waiting."""
    client = SlurmClient()
    with contextlib.suppress(SlurmFTError):
        steps = client.steps(allocation.slurm_id)
        for step in steps if isinstance(steps, list) else ():
            if step.name == HOLDER_NAME:
                job, _, number = step.step_id.rpartition(".")
                client.signal_step(job, int(number), signal.SIGKILL)


def _short_nodes(allocation: JobAllocation, hosts: Sequence[str]) -> dict[str, int]:
    """Returns the GPU count of each node where a job step gets too few. A node that does not answer is left out."""
    options = (*allocation.gpus, NO_FABRIC, *PROBE_OPTIONS)
    argv = helper_argv(allocation, "sft-check-gpus", hosts, ["/bin/sh", "-c", REPORT_GPUS], *options)
    try:
        output = subprocess.run(
            argv, env=step_environment(os.environ, ""), capture_output=True, timeout=STEP_TIMEOUT, check=False
        ).stdout
    except subprocess.TimeoutExpired as timeout:
        output = timeout.stdout or b""
    except OSError:  # the launch of the replicas reports this
        return {}
    counts = {host: len(ids.split(",")) for host, ids in REPORT.findall(output.decode(errors="replace"))}
    return {host: count for host, count in counts.items() if count < allocation.gpus_per_host}


def _start_holder(allocation: JobAllocation, hosts: Sequence[str]) -> None:
    """Returns once the holder runs or has failed. It has no srun client, so that it outlives the head's node."""
    with subprocess.Popen(
        holder_argv(allocation, hosts),
        env=step_environment(os.environ, ""),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        bufsize=0,
        start_new_session=True,
    ) as client:
        assert client.stdout is not None
        for _ in hosts:  # each task prints one empty line
            poll = select.poll()  # `select` fails in a process with over 1,024 descriptors
            poll.register(client.stdout, select.POLLIN)
            is_ready = poll.poll(STEP_TIMEOUT * 1000)
            if not is_ready or not client.stdout.read(1):
                break
        detach_srun(client.pid)
