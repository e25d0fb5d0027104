"""Takes over the run folder at the start of a job: acquires the lease, and updates what earlier jobs have left."""

from __future__ import annotations

import contextlib
import os
import time

from slurm_ft.controller.earlier_jobs import install_spec
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_DONE, EXIT_TRY_AGAIN, RunFolderError
from slurm_ft.head.head import HeadLocation, print_status
from slurm_ft.head.requeue import continued_jobs
from slurm_ft.head.session_ending import summarize_last_session
from slurm_ft.launch.clusters import backend_of
from slurm_ft.run_folder import event_log
from slurm_ft.run_folder import lease as leases
from slurm_ft.run_folder.lease import Lease
from slurm_ft.run_folder.naming import OWN_FOLDER_HINT
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.seed import create_seed
from slurm_ft.run_folder.submission import begin_submission
from slurm_ft.train.world.results import are_unchanged, describe_files, record_variables
from slurm_ft.util.storage import NO_ROOM, retry

PREVIOUS_JOB_TIMEOUT = 600.0
PREVIOUS_JOB_POLL = 5.0


def take_folder(paths: RunPaths, spec: RunSpec, location: HeadLocation) -> Lease:
    """Acquires the lease, installs this job's spec, and deletes outdated requests. Returns the lease.

    Raises UsageError or RunFolderError.
    """
    try:
        lease = retry(_acquire, paths, spec, location)
        retry(install_spec, paths, spec)
        retry(create_seed, paths)
        retry(_record_submission, paths, spec, location, lease.epoch)
    except OSError as error:
        hint = "choose another with --run-dir"
        if error.errno in NO_ROOM:  # in another folder, a training would start over
            hint = "free some space there, and submit the job again"
        raise RunFolderError(f"the run folder `{paths.root}` cannot be written: {error.strerror}", hint) from None
    paths.again.unlink(missing_ok=True)  # the continuation that it announced has begun
    _discard_stop_of_other_jobs(paths, location.job_id)
    return lease


def _acquire(paths: RunPaths, spec: RunSpec, location: HeadLocation) -> Lease:
    """Acquires the lease. If a job that is ending still holds it, waits until Slurm has killed that job."""
    deadline = time.monotonic() + PREVIOUS_JOB_TIMEOUT
    while True:
        try:
            return leases.acquire(paths.lease, location.host, location.job_id)
        except leases.Held as error:
            claim = leases.newest(paths.lease)
            if claim is None or time.monotonic() > deadline:
                raise _with_best_hint(error) from None
            if not backend_of(spec.cluster).is_job_ending(claim.job_id):
                raise _with_best_hint(error) from None
            print_status(f"waiting for job {claim.job_id} to release the run folder")
            time.sleep(PREVIOUS_JOB_POLL)


def _with_best_hint(error: leases.Held) -> leases.Held:
    """Returns the error to show. In a job array, the likely cause is that its tasks share the run folder."""
    is_array_task = "SLURM_ARRAY_TASK_ID" in os.environ
    return leases.Held(error.message, OWN_FOLDER_HINT if is_array_task else error.hint)


def _record_submission(paths: RunPaths, spec: RunSpec, location: HeadLocation, epoch: int) -> None:
    """Records whether this job begins a new submission, or continues that of an earlier job."""
    last_code = None
    if epoch > 1:
        last_code = leases.read(paths.lease, epoch - 1).ended
    files = None
    if last_code == EXIT_DONE:
        files = describe_files(paths.pinned)
    if backend_of(spec.cluster).restarts_head:
        begin_submission(paths, location.job_id, [location.job_id], spec, files, follows_failure=True)
        return

    job_id = os.environ.get("SLURM_JOB_ID", location.job_id)  # a local run may be part of a job, too
    continued = continued_jobs(paths, job_id, os.environ)
    events = event_log.read(paths.events) if continued else ()
    ending = summarize_last_session(events, EXIT_TRY_AGAIN)
    has_lost_head = last_code is None and ending.reason is Reason.OTHER  # Slurm has then requeued the job itself
    follows_failure = has_lost_head or ending.reason is Reason.NODES_LOST
    begin_submission(paths, job_id, continued, spec, files, follows_failure, lambda: are_unchanged(paths.pinned))
    if spec.replica.pin_files:
        record_variables(paths.pinned)


def _discard_stop_of_other_jobs(paths: RunPaths, job_id: str) -> None:
    """Deletes a stop request that names only other jobs.

    A request outlives a job that is cancelled before it starts. A request that names no job is meant for any job.
    """
    with contextlib.suppress(OSError):
        meant_for = {job.partition("_")[0] for job in paths.stop.read_text(errors="replace").split()}
        names_jobs = bool(meant_for) and all(job.isdecimal() for job in meant_for)
        if names_jobs and meant_for.isdisjoint({job_id, os.environ.get("SLURM_ARRAY_JOB_ID")}):
            paths.stop.unlink()
