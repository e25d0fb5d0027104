"""Brings each job of a shared run (`--jobs`) to the run's one folder.

The jobs start in the same second, days apart or after a requeue. So the folder depends only on its pattern and the
array's ID, and a job has no other run: numbered_runs.py and stages.py do not apply.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from datetime import datetime

from slurm_ft.errors import RunFolderError, SlurmFTError, UsageError
from slurm_ft.launch.slurm.srun_command import array_task
from slurm_ft.run_folder import job_record, naming
from slurm_ft.run_folder.job_record import JobRecord
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient, Unreachable
from slurm_ft.submit import queue_folder
from slurm_ft.submit.shared_array import check_throttle

ONE_RUN_HINT = "put each `slurm-ft run` into a script of its own, and order them with sbatch's --dependency=afterok"


def folder_of(pattern: str, environ: Mapping[str, str]) -> RunPaths:
    """Returns the folder for a `--run-dir`. Raises UsageError if it would differ by task."""
    return RunPaths(naming.expand(naming.for_shared_run(pattern), environ["SLURM_JOB_ID"], environ))


def enter(paths: RunPaths, jobs: int, environ: Mapping[str, str]) -> None:
    """Checks that this job is one of the run's, and records its folder. Raises UsageError."""
    _check_task(jobs, environ)
    _check_only_run(environ)
    # A requeue resets the time of submission, and a throttle that was set later must not end a run that trains.
    fields = {} if _is_requeued(environ) else _job_fields(environ)
    check_throttle(fields.get("ArrayTaskThrottle", ""))
    _claim(paths, fields.get("SubmitTime", ""), environ)
    paths.create()
    job_record.write_only_run(paths.root, environ)
    with contextlib.suppress(OSError):  # only one task may move the files
        (paths.secret / f"entered-{environ['SLURM_ARRAY_JOB_ID']}").touch(exist_ok=False)
        queue_folder.hand_over(paths, environ)


def _check_task(jobs: int, environ: Mapping[str, str]) -> None:
    hint = f"write `#SBATCH --array=0-{jobs - 1}` and the --nodes of one job, or use `slurm-ft submit --jobs {jobs}`"
    if not array_task(environ):
        raise UsageError(f"--jobs {jobs} needs a job array of {jobs} tasks, and this job is in no array", hint)
    tasks = environ.get("SLURM_ARRAY_TASK_COUNT", str(jobs))
    if tasks != str(jobs):
        raise UsageError(f"--jobs {jobs} needs a job array of {jobs} tasks, and this one has {tasks}", hint)
    has_several_copies = "SLURM_STEP_ID" in environ and environ.get("SLURM_STEP_NUM_TASKS", "1") != "1"
    if has_several_copies:
        raise UsageError(
            "with --jobs, `slurm-ft run` must start once in each job, and srun has started it several times",
            "move the srun behind the `--` of `slurm-ft run`",
        )


def _check_only_run(environ: Mapping[str, str]) -> None:
    """Raises UsageError if the script has come to a run before. Every job would repeat that, or only one gets here."""
    incarnation = job_record.incarnation(environ)
    for stage in job_record.read_own(environ):
        if stage.incarnation == incarnation:
            message = f"a run with --jobs must be its job's only one, and this job has had {stage.folder}"
            raise UsageError(message, ONE_RUN_HINT)


def _is_requeued(environ: Mapping[str, str]) -> bool:
    return environ.get("SLURM_RESTART_COUNT", "") not in ("", "0")


def _job_fields(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns what Slurm shows of this task, or nothing if it does not answer."""
    with contextlib.suppress(SlurmFTError):
        fields = SlurmClient(environ=environ).job_fields(array_task(environ))
        if not isinstance(fields, Unreachable):
            return fields
    return {}


def _claim(paths: RunPaths, submit_time: str, environ: Mapping[str, str]) -> None:
    """Raises RunFolderError if the script has computed another folder in an earlier job of the array."""
    record = job_record.claim_for_array(paths.root, environ)
    if record is None:
        return
    is_of_this_array = _is_requeued(environ) or _is_later(record, submit_time)
    others = [stage.folder for stage in record.stages if stage.folder != str(paths.root)]
    if others and is_of_this_array:
        raise RunFolderError(
            f"this job's run folder is {paths.root}, but an earlier job of its array has had {others[0]}",
            f"with --jobs they share one: {naming.ONE_FOLDER_HINT}",
        )
    job_record.write_for_array(paths.root, environ)


def _is_later(record: JobRecord, submit_time: str) -> bool:
    """Returns whether the record is known to be younger than the array. An older one is that of a reused job ID."""
    try:
        return record.t > datetime.fromisoformat(submit_time).timestamp() - job_record.CLOCK_TOLERANCE
    except ValueError:
        return False
