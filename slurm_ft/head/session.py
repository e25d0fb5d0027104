"""Runs one session, the part of a run within one job: takes the lease, runs the head, then requeues or exits."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from functools import partial

from slurm_ft import env
from slurm_ft.controller.earlier_jobs import check_same_training, install_spec
from slurm_ft.controller.exits import SIGNALS
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_DONE, EXIT_FAILED, EXIT_TRY_AGAIN, RunFailed, RunFolderError, SlurmFTError, UsageError
from slurm_ft.head import dependents
from slurm_ft.head.alarm import WarnIn
from slurm_ft.head.head import Head, HeadLocation, print_status
from slurm_ft.head.headless import record_end, store_held_states
from slurm_ft.head.requeue import RESUBMIT, continued_jobs, links, requeue_or_end, summarize_last_session
from slurm_ft.launch.base import Session
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.slurm.srun_command import array_task
from slurm_ft.launch.staging.mirror import staging_dir
from slurm_ft.node.rank_command import is_mesh_worker
from slurm_ft.run_folder import event_log, preserved
from slurm_ft.run_folder import lease as leases
from slurm_ft.run_folder.jit_dir import create_jit_directory, delete_jit_checkpoints
from slurm_ft.run_folder.lease import RENEW, Deposed, Lease
from slurm_ft.run_folder.naming import OWN_FOLDER_HINT
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.seed import create_seed
from slurm_ft.run_folder.submission import begin_submission
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.slurm.views import Preemption
from slurm_ft.train.world.results import are_unchanged, describe_files
from slurm_ft.util import log_level, secrets
from slurm_ft.util.files import read_json, write_json
from slurm_ft.util.stdio import ignore_stdio_errors
from slurm_ft.util.storage import NO_ROOM, retry
from slurm_ft.wire.channel import make_keys

PREVIOUS_JOB_TIMEOUT = 600.0
PREVIOUS_JOB_POLL = 5.0
SIGNAL_QUERY_TIMEOUT = 5.0


def open_run(paths: RunPaths, spec: RunSpec) -> None:
    """Creates the run folder, or checks that `spec` may resume in it. Raises RunFolderError."""
    paths.create()
    check_same_training(paths, spec)
    if not paths.spec.exists():
        write_json(paths.spec, spec.to_json(), 0o600)  # --env may hold secrets


def supervise_run(
    paths: RunPaths,
    location: HeadLocation,
    warn_in: WarnIn = lambda: None,
    warning_signal: int = 0,
    slack: float = 0.0,
    *,
    spec: RunSpec | None = None,
    requeues: bool = True,
) -> int:
    """Supervises the run in this folder until it ends, and returns its exit code.

    `spec` replaces the stored spec. See `Head` for `warn_in`, `warning_signal` and `slack`. Without `requeues`,
    the caller decides whether another job follows.

    Raises UsageError if another head supervises the run, and LaunchError if the run cannot start.
    """
    ignore_stdio_errors()
    log_level.configure("head")
    spec = spec or RunSpec.from_json(retry(read_json, paths.spec))
    if len(location.hosts) < spec.hosts:
        raise UsageError(
            f"the run needs {spec.hosts} nodes ({spec.replicas} replicas of {spec.replica.hosts}, "
            f"{spec.spares} spares) and the allocation has {len(location.hosts)}",
            "lower --replicas or --spares, or ask Slurm for more nodes",
        )
    lease = _take_folder(paths, spec, location)
    copy = staging_dir(paths.root, spec.stage, os.environ)
    backend = backend_of(spec.cluster)
    session_id = os.environ[env.MESH_ID] if is_mesh_worker(spec.replica.command) else secrets.token_hex(8)
    session = Session(session_id, location.job_id, location.hosts, copy=copy)
    code = EXIT_FAILED
    try:
        session = backend.with_resources(session, spec)
        retry(session.write, paths)
        if session.signals_all:
            os.environ[env.SIGNALS_ALL] = "1"  # all job steps inherit it
        if session.lacks_mpi:
            os.environ[env.SRUN_MPI] = "1"
        if backend.can_requeue:  # the previous job of a chain may have been killed
            dependents.pass_on(links(paths), location.job_id, SlurmClient())
        create_jit_directory(paths, spec)
        if spec.replica.image:
            from slurm_ft.agent.containers.probe import check_container  # most runs use no container

            check_container(spec, paths, location.host)
        code = run_head(paths, spec, location, lease, warn_in, warning_signal, slack)
        if requeues and backend.can_requeue:
            outcome = requeue_or_end(paths, session, code, spec.policy.requeue, limit=spec.policy.max_requeues)
            if outcome.message:
                print_status(outcome.message)
        elif code == EXIT_TRY_AGAIN and backend.is_one_machine:
            print_status(f"not requeued: this is a local run ({RESUBMIT})")
        return code
    except Deposed:
        return _wait_while_deposed(paths, spec)
    except SlurmFTError as error:
        code = error.exit_code
        if isinstance(error, RunFailed):
            record_end(paths, error.exit_code, error.message)
        raise
    finally:
        release_run(paths, spec, lease, code)


def _take_folder(paths: RunPaths, spec: RunSpec, location: HeadLocation) -> Lease:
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
            if claim is None or time.monotonic() > deadline or not backend_of(spec.cluster).is_job_ending(claim.job_id):
                is_array_task = "SLURM_ARRAY_TASK_ID" in os.environ
                raise leases.Held(error.message, OWN_FOLDER_HINT if is_array_task else error.hint) from None
            print_status(f"waiting for job {claim.job_id} to release the run folder")
            time.sleep(PREVIOUS_JOB_POLL)


def run_head(
    paths: RunPaths,
    spec: RunSpec,
    location: HeadLocation,
    lease: Lease,
    warn_in: WarnIn,
    warning_signal: int = 0,
    slack: float = 0.0,
) -> int:
    """Runs the head until the run ends, and returns the exit code. Raises Deposed if another head takes over.

    After a success, deletes the run's just-in-time checkpoints, except in a mesh.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an inherited SIG_IGN would discard the children's exit codes
    make_keys(paths)
    code = asyncio.run(Head(paths, spec, location, lease, warn_in, warning_signal, slack).run())
    # A program may close its mesh without having continued the training that these states belong to.
    if code == EXIT_DONE and not is_mesh_worker(spec.replica.command):
        delete_jit_checkpoints(paths, spec)
        preserved.finish(paths.root)
    if code == EXIT_TRY_AGAIN and backend_of(spec.cluster).can_requeue:
        # The requeue sends SIGTERM, also to Slurm's commands. Nodes are excluded and the job log is completed after it.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    return code


def _record_submission(paths: RunPaths, spec: RunSpec, location: HeadLocation, epoch: int) -> None:
    last_code = leases.read(paths.lease, epoch - 1).ended if epoch > 1 else None
    files = describe_files(paths.pinned) if last_code == EXIT_DONE else None
    if backend_of(spec.cluster).restarts_head:
        begin_submission(paths, location.job_id, [location.job_id], spec, files, follows_failure=True)
    else:
        job_id = os.environ.get("SLURM_JOB_ID", location.job_id)  # a local run may be part of a job, too
        continued = continued_jobs(paths, job_id, os.environ)
        ending = summarize_last_session(event_log.read(paths.events) if continued else (), EXIT_TRY_AGAIN)
        has_lost_head = last_code is None and ending.reason is Reason.OTHER  # Slurm has then requeued the job itself
        follows_failure = has_lost_head or ending.reason is Reason.NODES_LOST
        begin_submission(paths, job_id, continued, spec, files, follows_failure, lambda: are_unchanged(paths.pinned))


def release_run(paths: RunPaths, spec: RunSpec, lease: Lease, code: int) -> None:
    """Releases the lease, which prevents a failover, and kills a local run's leftover processes. Does nothing if
    deposed."""
    with contextlib.suppress(OSError):
        if lease.deposed_by():
            return
        lease.release(code)
    lease.close()
    backend_of(spec.cluster).clean_up(paths)


def _wait_while_deposed(paths: RunPaths, spec: RunSpec) -> int:
    """Waits until a later head ends the run, and returns the run's exit code.

    A deposed head must not exit earlier: it is the batch script, so its exit would end the job. It returns
    EXIT_TRY_AGAIN if the lease is not renewed for `orphan_timeout`. It forwards stop signals through the stop file, and
    ignores time limit warnings, for which the new head has its own timer.
    """
    print_status("another node has taken over this run; waiting for it to end")
    for signum, (_, code) in SIGNALS.items():
        is_warning = code == EXIT_TRY_AGAIN
        signal.signal(signum, signal.SIG_IGN if is_warning else partial(_request_stop, paths, spec))
    ended = leases.wait_for_end(paths.lease, spec.policy.orphan_timeout, RENEW)
    if ended is None:
        why = "no head is supervising this run any more"
        print_status(why)
        store_held_states(paths, spec.policy)
        record_end(paths, EXIT_TRY_AGAIN, why)
        with contextlib.suppress(OSError):  # the keepers exit when the lease says that the run has ended
            Lease.share(paths.lease, leases.newest_epoch(paths.lease)).release(EXIT_TRY_AGAIN)
        return EXIT_TRY_AGAIN
    return ended


def _discard_stop_of_other_jobs(paths: RunPaths, job_id: str) -> None:
    """Deletes a stop request that names only other jobs.

    A request outlives a job that is cancelled before it starts. A request that names no job is meant for any job.
    """
    with contextlib.suppress(OSError):
        meant_for = {job.partition("_")[0] for job in paths.stop.read_text(errors="replace").split()}
        names_jobs = bool(meant_for) and all(job.isdecimal() for job in meant_for)
        if names_jobs and meant_for.isdisjoint({job_id, os.environ.get("SLURM_ARRAY_JOB_ID")}):
            paths.stop.unlink()


def _slurm_ends_job() -> bool:
    """Returns whether the job is known to be preempted, requeued or cancelled."""
    job_id = array_task(os.environ) or os.environ.get("SLURM_JOB_ID", "")
    slurm = SlurmClient(timeout=SIGNAL_QUERY_TIMEOUT)
    with contextlib.suppress(SlurmFTError):
        return isinstance(slurm.preemption(job_id), Preemption) or slurm.is_ending(job_id)
    return False


def _request_stop(paths: RunPaths, spec: RunSpec, signum: int, frame: object) -> None:
    if signum == signal.SIGTERM and backend_of(spec.cluster).uses_slurm and _slurm_ends_job():
        return  # the new head gets this signal too, and a user's stop would prevent the requeue
    with contextlib.suppress(OSError):
        if not paths.again.exists():  # otherwise the signal comes from the requeue, and would stop the next job
            paths.stop.touch()
