"""Makes a joined job leave its run, from another process."""

from __future__ import annotations

import time
from collections.abc import Callable

from slurm_ft.control.commands import POLL_SECONDS, Wait
from slurm_ft.core.job_state import JoinedJob
from slurm_ft.errors import RunFailed, UsageError
from slurm_ft.observe import joined_jobs, liveness, runs
from slurm_ft.observe.jobs import array_id_of, job_of
from slurm_ft.observe.shared_runs import array_of
from slurm_ft.observe.watch import RunWatch
from slurm_ft.run_folder.paths import RunPaths


def find_job(paths: RunPaths, watch: RunWatch, job_id: str) -> JoinedJob:
    """Returns the joined job with this ID.

    Raises:
        UsageError: It is the head's job, or has never joined.
        RunFailed: It is not in the run any more, or the run is not running.
    """
    run = f"run {paths.root.name}"
    now = time.time()
    status = runs.read(paths, now).status
    head = job_of(paths, status) or status.job_id
    if status.is_shared and job_id == head:
        hint = f"name one of its tasks, such as {head}_0, or end the run with `slurm-ft stop`"
        raise UsageError(f"job {job_id} is the whole array of {run}", hint)
    if job_id in (head, array_id_of(paths, head)):
        raise UsageError(f"job {job_id} has the head of {run}, and cannot leave it", "`slurm-ft stop` ends the run")

    rows = joined_jobs.rows_of(watch.ledger)
    row = next((row for row in reversed(rows) if row.job_id == job_id), None)
    if row is None:
        present = ", ".join(row.job_id for row in rows if row.state in joined_jobs.IN_RUN)
        hint = f"its joined jobs are: {present}"
        if not present or (status.is_shared and array_of(job_id) == head):
            hint = f"if the job is in the queue, use `scancel {job_id}`"
        raise UsageError(f"job {job_id} has not joined {run}", hint)
    job = next((job for job in watch.ledger.state.joined_jobs if job.slurm_id == job_id), None)
    scancel = f"if the job is still running or queued, `scancel {job_id}` ends it"
    if job is None or row.state not in joined_jobs.IN_RUN:
        raise RunFailed(f"job {job_id} is not in {run}: its state is {row.state} ({row.reason})", scancel)
    if liveness.is_alive(paths, status, now) is False:
        raise RunFailed(f"{run} has no live controller", scancel)
    return job


def await_leave(watch: RunWatch, job: JoinedJob, gone: Callable[[], bool], wait: Wait = time.sleep) -> JoinedJob | None:
    """Waits until the job has left, and returns its last state. Returns None if the run ends or dies first."""
    while True:
        was_gone = gone()  # before the poll, which then has the run's last events
        watch.poll()
        latest = watch.ledger.state.jobs.get(job.id)
        if latest is not None and latest.left is not None:
            return latest
        is_in_next_session = latest is None
        if was_gone or is_in_next_session or watch.ended is not None:
            return None
        wait(POLL_SECONDS)
