"""Helpers for `slurm-ft run` inside a job's batch script."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Mapping
from pathlib import Path

from slurm_ft.controller.spec_changes import program_of
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import STOP_CODES, RunFolderError, SlurmFTError, TryAgain
from slurm_ft.head.requeue import FINISHED
from slurm_ft.launch.base import Session
from slurm_ft.launch.slurm.srun_command import array_task
from slurm_ft.observe.ledger import ledger_of
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.submit.layout import with_recorded_layout
from slurm_ft.submit.time_limit import signal_warning
from slurm_ft.util import procfs
from slurm_ft.util.files import read_json, write_json


def job_warnings(environ: Mapping[str, str] = os.environ) -> list[str]:
    """Returns warnings about the job's configuration, to print before the run starts."""
    warnings = [warning] if (warning := signal_warning(environ)) else []
    if environ.get("SLURM_STEPMGR"):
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


def _was_interrupted(paths: RunPaths, spec: RunSpec) -> bool:
    """Returns whether this job ran the same program here until a requeue or Ctrl-C.

    In that case `spec` resumes the run and is not the script's next stage, even if it differs: the node count, or an
    argument such as a date, may change after a requeue.
    """
    ledger = ledger_of(paths)
    previous = RunSpec.from_json(read_json(paths.spec))
    requeued = ledger.run_info.get("restart", 0) < int(os.environ.get("SLURM_RESTART_COUNT") or 0)
    interrupted = (requeued and ledger.state.ended not in FINISHED) or ledger.state.ended == 128 + signal.SIGINT
    return interrupted and program_of(previous.replica.command) == program_of(spec.replica.command)


def mark_skipped(paths: RunPaths, job_id: str) -> None:
    """Records that the job has found this run ended, so that the next run of its script takes the next folder."""
    with contextlib.suppress(OSError, RunFolderError):
        write_json(paths.skipped, {"job_id": job_id})


def _skipped_by(paths: RunPaths) -> str:
    with contextlib.suppress(RunFolderError, KeyError):
        return str(read_json(paths.skipped)["job_id"])
    return ""


def folder_in_job(root: str, spec: RunSpec, job_id: str) -> RunPaths:
    """Returns the run folder. Successive runs in one batch script get `train-12`, `train-12.2` and so on.

    Raises TryAgain if the job is being requeued for an earlier run, which has to finish first.
    """
    number = 1
    paths = RunPaths(root)
    while paths.session.exists() and RunSpec.from_json(read_json(paths.spec)) != with_recorded_layout(spec, paths):
        is_earlier_stage = Session.read(paths).job_id == job_id and not _was_interrupted(paths, spec)
        if not is_earlier_stage and _skipped_by(paths) != job_id:
            break  # resume this run; `open_run` checks that it is compatible
        with contextlib.suppress(RunFolderError, KeyError):
            if read_json(paths.again)["job_id"] == job_id:
                raise TryAgain(
                    f"job {job_id} is being requeued for run {paths.root.name}",
                    "this run starts after that one finishes",
                )
        number += 1
        paths = RunPaths(f"{root}.{number}")
    return paths
