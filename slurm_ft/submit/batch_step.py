"""Helpers for `slurm-ft run` inside a job's batch script."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Mapping
from pathlib import Path

from slurm_ft.errors import STOP_CODES, SlurmFTError
from slurm_ft.launch.slurm.srun_command import array_task
from slurm_ft.run_folder import lease
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.submit.time_limit import signal_warning
from slurm_ft.util import procfs


def job_warnings(environ: Mapping[str, str] = os.environ, is_shared: bool = False) -> list[str]:
    """Returns warnings about the job's configuration, to print before the run starts."""
    warnings = []
    if warning := signal_warning(environ, is_shared):
        warnings.append(warning)
    if environ.get("SLURM_STEPMGR") and not is_shared:  # a shared run outlives each of its jobs
        warnings.append(
            f"job steps are managed by the job's first node, {environ['SLURM_STEPMGR']} (--stepmgr): "
            "losing that node ends the run"
        )
    components = environ.get("SLURM_HET_SIZE", "")
    idle = [environ.get(f"SLURM_JOB_NODELIST_HET_GROUP_{n}", "?") for n in range(1, int(components or 0))]
    if idle:
        warnings.append(
            f"this is a heterogeneous job, and the run uses only its first component: {','.join(idle)} will not train"
        )
    return warnings


START_TIMEOUT = 60.0
POLL_INTERVAL = 1.0


def is_secondary_task(environ: Mapping[str, str]) -> bool:
    """Returns whether this is an extra task of `srun slurm-ft run`. Only task 0 supervises the run."""
    return "SLURM_STEP_ID" in environ and environ.get("SLURM_PROCID", "0") != "0"


def wait_for_first_task(folder: Path) -> None:
    """Waits until the run that task 0 supervises has started and ended.

    The other tasks must not exit early, because many sites kill a job step seconds after its first task exits.
    """
    deadline = time.monotonic() + START_TIMEOUT
    started = False
    while started or time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            claim = lease.newest(folder)
            if claim is not None and claim.ended is None:
                started = True
            elif started:
                return
        time.sleep(POLL_INTERVAL)


def cancel_job_if_stopped(code: int, environ: Mapping[str, str], proc: Path = procfs.ROOT) -> None:
    """Cancels the job after its run was stopped, so that Slurm shows it as CANCELLED.

    This applies only if the batch script used `exec`, so that it has nothing left to do. The resulting SIGTERM is
    ignored to preserve the run's exit code. A job that is already ending is left alone: Slurm may be requeueing it.
    """
    if code not in STOP_CODES or not is_batch_script(environ, proc):
        return
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    with contextlib.suppress(SlurmFTError):
        client = SlurmClient(environ=environ)
        job_id = array_task(environ) or environ["SLURM_JOB_ID"]
        if not client.is_ending(job_id):
            client.cancel(job_id)


def is_batch_script(environ: Mapping[str, str], proc: Path = procfs.ROOT) -> bool:
    """Returns whether Slurm started this process directly, as the job's batch script."""
    if "SLURM_JOB_ID" not in environ or "SLURM_STEP_ID" in environ:
        return False
    with contextlib.suppress(OSError):
        return procfs.name(os.getppid(), proc) == "slurmstepd"
    return False
