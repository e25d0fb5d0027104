"""Runs one session, the part of a run within one job: takes the lease, runs the head, then requeues or exits."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal

from slurm_ft import env
from slurm_ft.controller.earlier_jobs import check_same_training
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_DONE, EXIT_FAILED, EXIT_TRY_AGAIN, RunFailed, SlurmFTError, UsageError
from slurm_ft.head import dependents
from slurm_ft.head.alarm import WarnIn
from slurm_ft.head.deposed import wait_while_deposed
from slurm_ft.head.folder import take_folder
from slurm_ft.head.head import Head, HeadLocation, print_status
from slurm_ft.head.headless import record_end
from slurm_ft.head.requeue import RESUBMIT, links, requeue_or_end
from slurm_ft.launch.base import Session
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.staging.mirror import staging_dir
from slurm_ft.node.rank_command import is_mesh_worker
from slurm_ft.run_folder import preserved
from slurm_ft.run_folder.jit_dir import create_jit_directory, delete_jit_checkpoints
from slurm_ft.run_folder.lease import Deposed, Lease
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.util import log_level, lookup, secrets
from slurm_ft.util.files import read_json, write_json
from slurm_ft.util.stdio import ignore_stdio_errors
from slurm_ft.util.storage import retry
from slurm_ft.wire.channel import make_keys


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
) -> int:
    """Supervises the run in this folder until it ends, and returns its exit code.

    `spec` replaces the stored spec. See `Head` for `warn_in`, `warning_signal` and `slack`. Without `requeues`,
    the caller decides whether another job follows.

    Raises UsageError if another head supervises the run, and LaunchError if the run cannot start.
    """
    ignore_stdio_errors()
    log_level.configure("head")
    spec = spec or RunSpec.from_json(retry(read_json, paths.spec))
    _check_node_count(spec, location)
    lease = take_folder(paths, spec, location)
    session = _new_session(paths, spec, location)
    code = EXIT_FAILED
    try:
        session = backend_of(spec.cluster).with_resources(session, spec)
        _prepare_job(paths, spec, location, session)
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


def _check_node_count(spec: RunSpec, location: HeadLocation) -> None:
    if len(location.hosts) < spec.hosts:
        raise UsageError(
            f"the run needs {spec.hosts} nodes ({spec.replicas} replicas of {spec.replica.hosts}, "
            f"{spec.spares} spares) and the allocation has {len(location.hosts)}",
            "lower --replicas or --spares, or ask Slurm for more nodes",
        )


def _new_session(paths: RunPaths, spec: RunSpec, location: HeadLocation) -> Session:
    copy = staging_dir(paths.root, spec.stage, os.environ)
    session_id = os.environ[env.MESH_ID] if is_mesh_worker(spec.replica.command) else secrets.token_hex(8)
    return Session(session_id, location.job_id, location.hosts, copy=copy)


def _prepare_job(paths: RunPaths, spec: RunSpec, location: HeadLocation, session: Session) -> None:
    """Creates the files and variables that the controller and the job steps need, and checks the container."""
    retry(session.write, paths)
    if session.signals_all:
        os.environ[env.SIGNALS_ALL] = "1"  # all job steps inherit it
    if session.lacks_mpi:
        os.environ[env.SRUN_MPI] = "1"
    if backend_of(spec.cluster).can_requeue:  # the previous job of a chain may have been killed
        dependents.pass_on(links(paths), location.job_id, SlurmClient())
    create_jit_directory(paths, spec)
    if spec.replica.image:
        from slurm_ft.agent.containers.probe import check_container  # most runs use no container

        check_container(spec, paths, location.host)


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
