"""Runs one session, the part of a run within one job: takes the lease, runs the head, then requeues or exits.

A head is *deposed* once another node has taken over its run. It must not exit before the run ends: it is the batch
script, so its exit would end the job.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from slurm_ft import __version__, env
from slurm_ft.controller.earlier_jobs import check_same_training, install_spec
from slurm_ft.controller.exits import SIGNALS
from slurm_ft.controller.replacement_job import ReplacementJob, cancel_leftovers
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import (
    EXIT_DONE,
    EXIT_FAILED,
    EXIT_TRY_AGAIN,
    LaunchError,
    RunFailed,
    RunFolderError,
    SlurmFTError,
    UsageError,
)
from slurm_ft.head import dependents
from slurm_ft.head.alarm import WarnIn
from slurm_ft.head.head import Head, HeadLocation, print_status
from slurm_ft.head.headless import record_end, store_held_states
from slurm_ft.head.requeue import RESUBMIT, continued_jobs, links, requeue_or_end
from slurm_ft.head.session_ending import summarize_last_session
from slurm_ft.launch.base import Session
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.slurm.srun_command import allocation_from, array_task
from slurm_ft.launch.staging.mirror import staging_dir
from slurm_ft.node.rank_command import is_mesh_worker
from slurm_ft.run_folder import event_log, linked_files, preserved
from slurm_ft.run_folder import lease as leases
from slurm_ft.run_folder.jit_dir import create_jit_directory, delete_jit_checkpoints
from slurm_ft.run_folder.lease import RENEW, Deposed, Lease
from slurm_ft.run_folder.naming import OWN_FOLDER_HINT
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.seed import create_seed
from slurm_ft.run_folder.submission import begin_submission
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.slurm.views import Preemption
from slurm_ft.train.world.results import are_unchanged, describe_files, record_variables
from slurm_ft.util import log_level, lookup, secrets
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
    if not lookup.exists(paths.spec):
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
    replacement: ReplacementJob | None = None,
) -> int:
    """Supervises the run in this folder until it ends, and returns its exit code.

    `spec` replaces the stored spec. See `Head` for `warn_in`, `warning_signal` and `slack`. Without `requeues`,
    the caller decides whether another job follows. `replacement` is the job that `--replenish` submits.

    Raises UsageError if another head supervises the run, and LaunchError if the run cannot start.
    """
    ignore_stdio_errors()
    log_level.configure("head")
    spec = spec or RunSpec.from_json(retry(read_json, paths.spec))
    _check_node_count(spec, location)
    lease = _take_folder(paths, spec, location)
    session = _new_session(paths, spec, location)
    code = EXIT_FAILED
    try:
        session = backend_of(spec.cluster).with_resources(session, spec)
        _prepare_job(paths, spec, location, session)
        _prepare_replacements(paths, spec, replacement)
        code = run_head(paths, spec, location, lease, warn_in, warning_signal, slack)
        _arrange_next_job(paths, spec, session, code, requeues)
        return code
    except Deposed:
        return wait_while_deposed(paths, spec)
    except SlurmFTError as error:
        code = error.exit_code
        if isinstance(error, RunFailed):
            record_end(paths, error.exit_code, error.message)
        raise
    finally:
        release_run(paths, spec, lease, code)


def begin_shared_session(paths: RunPaths, spec: RunSpec, location: HeadLocation, lease: Lease) -> None:
    """Prepares a session that has no nodes of its own. `location.job_id` is its job array. Raises SlurmFTError."""
    with writing_folder(paths):
        _enter_folder(paths, spec, location, lease)
        session = _new_session(paths, spec, replace(location, hosts=()))
        retry(replace(session, gpus_per_host=allocation_from(os.environ).gpus_per_host).write, paths)
        retry(linked_files.write, paths.save_deadline, "")  # that of an earlier job which had the run to itself
        create_jit_directory(paths, spec)
        make_keys(paths)


def _check_node_count(spec: RunSpec, location: HeadLocation) -> None:
    can_grow = backend_of(spec.cluster).uses_slurm and not spec.roles and not is_mesh_worker(spec.replica.command)
    starts_small = can_grow and spec.policy.min_replicas <= spec.replicas_on(len(location.hosts)) < spec.replicas
    if len(location.hosts) < spec.hosts and not starts_small:
        raise UsageError(
            f"the run needs {spec.hosts} nodes ({spec.replicas} replicas of {spec.replica.hosts}, "
            f"{spec.spares} spares) and the allocation has {len(location.hosts)}",
            "lower --replicas or --spares, or ask Slurm for more nodes",
        )


def _new_session(paths: RunPaths, spec: RunSpec, location: HeadLocation) -> Session:
    copy = staging_dir(paths.root, spec.stage, os.environ)
    session_id = os.environ[env.MESH_ID] if is_mesh_worker(spec.replica.command) else secrets.token_hex(8)
    directory = ""
    with contextlib.suppress(OSError):  # it has been deleted, which only a joining job minds
        directory = os.getcwd()
    return Session(session_id, location.job_id, location.hosts, copy=copy, version=__version__, directory=directory)


def _prepare_job(paths: RunPaths, spec: RunSpec, location: HeadLocation, session: Session) -> None:
    """Creates the files and variables that the controller and the job steps need, and checks the container."""
    retry(session.write, paths)
    export_session(session)
    if backend_of(spec.cluster).can_requeue:  # the previous job of a chain may have been killed
        dependents.pass_on(links(paths), location.job_id, SlurmClient())
    create_jit_directory(paths, spec)
    if spec.replica.image:
        from slurm_ft.agent.containers.probe import check_container  # most runs use no container

        check_container(spec, paths, location.host)


def _prepare_replacements(paths: RunPaths, spec: RunSpec, replacement: ReplacementJob | None) -> None:
    """Cancels what `--replenish` has submitted in earlier sessions, and stores the job that it submits in this one."""
    if not backend_of(spec.cluster).uses_slurm:
        return
    for job_id in cancel_leftovers(paths, SlurmClient()):
        print_status(f"cancelled job {job_id}, which an earlier job of this run has submitted")
    if replacement is None:
        return
    retry(replacement.write, paths)
    try:
        replacement.rehearse(paths, spec.replica.hosts)
    except LaunchError as error:
        print_status(
            f"warning: --replenish may not work, because sbatch fails on this node: {error.message} "
            "(if the site forbids sbatch on compute nodes, submit a job with `slurm-ft join` from a login node)"
        )


def export_session(session: Session) -> None:
    """Sets the variables that describe the job to its job steps, which inherit them."""
    if session.signals_all:
        os.environ[env.SIGNALS_ALL] = "1"
    if session.lacks_mpi:
        os.environ[env.SRUN_MPI] = "1"


def _arrange_next_job(paths: RunPaths, spec: RunSpec, session: Session, code: int, requeues: bool) -> None:
    """Requeues the job or cancels its chain, as the exit `code` requires, and prints the outcome."""
    backend = backend_of(spec.cluster)
    if requeues and backend.can_requeue:
        outcome = requeue_or_end(paths, session, code, spec.policy.requeue, limit=spec.policy.max_requeues)
        if outcome.message:
            print_status(outcome.message)
    elif code == EXIT_TRY_AGAIN and backend.is_one_machine:
        print_status(f"not requeued: this is a local run ({RESUBMIT})")


def run_head(
    paths: RunPaths,
    spec: RunSpec,
    location: HeadLocation,
    lease: Lease,
    warn_in: WarnIn,
    warning_signal: int = 0,
    slack: float = 0.0,
) -> int:
    """Runs the head until the run ends, and returns the exit code. Raises Deposed if another head takes over."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an inherited SIG_IGN would discard the children's exit codes
    make_keys(paths)
    code = asyncio.run(Head(paths, spec, location, lease, warn_in, warning_signal, slack).run())
    clean_up_after_success(paths, spec, code)
    if code == EXIT_TRY_AGAIN and backend_of(spec.cluster).can_requeue:
        # The requeue sends SIGTERM, also to Slurm's commands. Nodes are excluded and the job log is completed after it.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    return code


def clean_up_after_success(paths: RunPaths, spec: RunSpec, code: int) -> None:
    """Deletes the just-in-time checkpoints of a run that has ended with code 0."""
    # A program may close its mesh without having continued the training that these states belong to.
    if code == EXIT_DONE and not is_mesh_worker(spec.replica.command):
        delete_jit_checkpoints(paths, spec)
        preserved.finish(paths.root)


def release_run(paths: RunPaths, spec: RunSpec, lease: Lease, code: int) -> None:
    """Releases the lease, so that no other node takes over, and kills a local run's leftover processes.

    Does nothing if this head has been deposed.
    """
    with contextlib.suppress(OSError):
        if lease.deposed_by():
            return
        lease.release(code)
    lease.close()
    backend_of(spec.cluster).clean_up(paths)


# --- Taking over the run folder from earlier jobs ---------------------------------------------------------------------


def _take_folder(paths: RunPaths, spec: RunSpec, location: HeadLocation) -> Lease:
    """Acquires the lease, and enters the folder. Returns the lease. Raises UsageError or RunFolderError."""
    with writing_folder(paths):
        lease = retry(_acquire_lease, paths, spec, location)
        _enter_folder(paths, spec, location, lease)
    return lease


@contextlib.contextmanager
def writing_folder(paths: RunPaths) -> Iterator[None]:
    """Turns an OSError into a RunFolderError."""
    try:
        yield
    except OSError as error:
        hint = "choose another with --run-dir"
        if error.errno in NO_ROOM:  # in another folder, a training would start over
            hint = "free some space there, and submit the job again"
        raise RunFolderError(f"the run folder `{paths.root}` cannot be written: {error.strerror}", hint) from None


def _enter_folder(paths: RunPaths, spec: RunSpec, location: HeadLocation, lease: Lease) -> None:
    """Installs this job's spec, and deletes outdated requests."""
    retry(install_spec, paths, spec)
    retry(create_seed, paths)
    retry(_record_submission, paths, spec, location, lease.epoch)
    paths.again.unlink(missing_ok=True)  # the continuation that it announced has begun
    _discard_stop_of_other_jobs(paths, location.job_id)


def _acquire_lease(paths: RunPaths, spec: RunSpec, location: HeadLocation) -> Lease:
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

    if spec.policy.is_shared:
        job_id = location.job_id
        continued = {job_id}
    else:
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


# --- Waiting after another node has taken over the run ----------------------------------------------------------------


def wait_while_deposed(paths: RunPaths, spec: RunSpec) -> int:
    """Waits until a later head ends the run, and returns the run's exit code.

    Returns EXIT_TRY_AGAIN if the lease is not renewed for `orphan_timeout`. Meanwhile, stop signals are forwarded
    through the stop file. Time limit warnings are ignored, because the new head has its own timer for them.
    """
    print_status("another node has taken over this run; waiting for it to end")
    for signum, (_, code) in SIGNALS.items():
        is_warning = code == EXIT_TRY_AGAIN
        signal.signal(signum, signal.SIG_IGN if is_warning else partial(_request_stop, paths, spec))
    ended = leases.wait_for_end(paths.lease, spec.policy.orphan_timeout, RENEW)
    if ended is None:
        _end_abandoned_run(paths, spec)
        return EXIT_TRY_AGAIN
    return ended


def _end_abandoned_run(paths: RunPaths, spec: RunSpec) -> None:
    """Saves the keepers' states and records the end of a run whose last head has disappeared."""
    why = "no head is supervising this run any more"
    print_status(why)
    store_held_states(paths, spec.policy)
    record_end(paths, EXIT_TRY_AGAIN, why)
    with contextlib.suppress(OSError):  # the keepers exit when the lease says that the run has ended
        Lease.share(paths.lease, leases.newest_epoch(paths.lease)).release(EXIT_TRY_AGAIN)


def _slurm_ends_job() -> bool:
    """Returns whether the job is known to be preempted, requeued or cancelled."""
    job_id = array_task(os.environ) or os.environ.get("SLURM_JOB_ID", "")
    slurm = SlurmClient(timeout=SIGNAL_QUERY_TIMEOUT)
    with contextlib.suppress(SlurmFTError):
        return isinstance(slurm.preemption(job_id), Preemption) or slurm.is_ending(job_id)
    return False


def _request_stop(paths: RunPaths, spec: RunSpec, signum: int, frame: object) -> None:
    """Handles a stop signal by creating the stop file, which the new controller polls."""
    if signum == signal.SIGTERM and backend_of(spec.cluster).uses_slurm and _slurm_ends_job():
        return  # the new head gets this signal too, and a user's stop would prevent the requeue
    with contextlib.suppress(OSError):
        if not lookup.exists(paths.again):  # otherwise the signal comes from the requeue, and would stop the next job
            paths.stop.touch()
