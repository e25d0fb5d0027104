"""Runs one session, the part of a run within one job: takes the lease, runs the head, then requeues or exits."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import signal
import time
from dataclasses import replace
from functools import partial

from slurm_ft import lease as leases
from slurm_ft import log_level
from slurm_ft.channel import make_keys
from slurm_ft.containers.probe import check_container
from slurm_ft.controller.exits import SIGNALS
from slurm_ft.controller.head import LEAVES_WITHIN, Head, HeadLocation, WarnIn, print_status
from slurm_ft.controller.requeue import requeue_or_end
from slurm_ft.controller.resume import check_same_training, install_spec
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import (
    EXIT_FAILED,
    EXIT_TRY_AGAIN,
    RunFolderError,
    SlurmFTError,
    UsageError,
)
from slurm_ft.files import read_json, write_json
from slurm_ft.launch import local
from slurm_ft.launch.base import Allocation, Session
from slurm_ft.launch.srun import allocation_from
from slurm_ft.lease import RENEW, Deposed, Lease, LeaseWatch
from slurm_ft.paths import RunPaths
from slurm_ft.slurm.client import JobView, SlurmClient
from slurm_ft.staging.layout import staging_dir
from slurm_ft.stdio import ignore_stdio_errors
from slurm_ft.storage import retry

PREVIOUS_JOB_TIMEOUT = 600.0


def open_run(paths: RunPaths, spec: RunSpec) -> None:
    """Create the run folder, or check that `spec` may resume in it. Raises RunFolderError."""
    paths.create()
    check_same_training(paths, spec)
    if not paths.spec.exists():
        write_json(paths.spec, spec.to_json(), 0o600)  # --env may hold secrets


def supervise_run(
    paths: RunPaths,
    place: HeadLocation,
    warn_in: WarnIn = lambda: None,
    named: int = 0,
    same_session: bool = False,
    *,
    spec: RunSpec | None = None,
) -> int:
    """Look after the run in this folder until it is over; gives its exit code. With `goes_on` the steps of an earlier
    head may still run: then it is the same session. `spec` replaces the folder's.

    Raises UsageError when somebody else looks after it, LaunchError when it cannot be started.
    """
    ignore_stdio_errors()
    log_level.configure("head")
    spec = spec or RunSpec.from_json(retry(read_json, paths.spec))
    if len(place.hosts) < spec.hosts:
        raise UsageError(
            f"the run needs {spec.hosts} hosts ({spec.replicas} replicas of {spec.replica.hosts}, "
            f"{spec.spares} spares) and the allocation has {len(place.hosts)}",
            "lower --replicas or --spares, or ask Slurm for more nodes",
        )
    try:
        lease = retry(_acquire, paths, spec, place)
        retry(install_spec, paths, spec)
    except OSError as error:
        raise RunFolderError(
            f"the run folder `{paths.root}` cannot be written: {error.strerror}", "choose another with --run-dir"
        ) from None
    copy = staging_dir(paths.root, spec.stage, os.environ)
    session = Session.read(paths) if same_session else _begin_session(spec, place, copy)
    retry(session.write, paths)
    paths.again.unlink(missing_ok=True)
    code = EXIT_FAILED
    try:
        check_container(spec, paths, place.host)
        code = run_head(paths, spec, place, lease, warn_in, named)
        if spec.cluster == "slurm" and (words := requeue_or_end(paths, session, code, spec.policy.requeue).message):
            print_status(words)
        return code
    except Deposed:
        return await_the_end(paths, spec, lease)
    except SlurmFTError as error:
        code = error.exit_code
        raise
    finally:
        release_run(paths, spec, lease, code)


def _acquire(paths: RunPaths, spec: RunSpec, place: HeadLocation) -> Lease:
    """Take the lease. A job that was just cancelled holds it until Slurm has killed it, so that is waited for."""
    deadline = time.monotonic() + PREVIOUS_JOB_TIMEOUT
    while True:
        try:
            return leases.acquire(paths.lease, place.host, place.job_id)
        except leases.Held:
            claim = leases.newest(paths.lease)
            if spec.cluster != "slurm" or claim is None or not claim.job_id.isdigit() or time.monotonic() > deadline:
                raise
            view = SlurmClient().job(claim.job_id)
            if not isinstance(view, JobView) or not (view.state.state.final or view.state.state.name == "COMPLETING"):
                raise
            print_status(f"waiting for job {claim.job_id} to release the run folder")
            time.sleep(LEAVES_WITHIN)


def run_head(paths: RunPaths, spec: RunSpec, place: HeadLocation, lease: Lease, warn_in: WarnIn, named: int = 0) -> int:
    """Be the run's head until it is over; gives its exit code. Raises Deposed when another head took over."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an inherited "ignore" would hide how children end
    make_keys(paths)
    return asyncio.run(Head(paths, spec, place, lease, warn_in, named).run())


def _begin_session(spec: RunSpec, place: HeadLocation, copy: str = "") -> Session:
    session = Session(secrets.token_hex(8), place.job_id, place.hosts, copy=copy)
    if spec.cluster != "slurm":
        return session
    found = allocation_from(os.environ)
    return replace(session, cpus_per_host=found.cpus_per_host, gpus_per_host=found.gpus_per_host, task=_task(found))


def _task(found: Allocation) -> str:
    """What Slurm calls our job where it is a task of an array. A job that was submitted from within such a task may
    have inherited that one's variables, so Slurm is asked."""
    if not found.task:
        return ""
    view = SlurmClient().job(found.job_id)
    return "" if isinstance(view, JobView) and view.array_id != found.task else found.task


def release_run(paths: RunPaths, spec: RunSpec, lease: Lease, code: int) -> None:
    """The run is over: nobody need take over, and nothing of it is left on this machine. A deposed head has
    nothing to give back."""
    with contextlib.suppress(OSError):
        if lease.deposed_by():
            return
        lease.release(code)
    lease.close()
    if spec.cluster == "local":
        local.sweep(paths.root)


def await_the_end(paths: RunPaths, spec: RunSpec, lease: Lease) -> int:
    """Wait until the head that has deposed us, or the one after it, ends the run; gives the run's exit code, or
    EXIT_TRY_AGAIN when nobody has renewed the lease for the policy's `orphan_timeout`. A signal that asks us to stop
    the run is passed on as a stop file; the new head has an alarm of its own."""
    print_status("another host looks after this run now; waiting for its end")
    for number, (_, code) in SIGNALS.items():
        signal.signal(number, signal.SIG_IGN if code == EXIT_TRY_AGAIN else partial(_ask_to_stop, paths))
    watch = LeaseWatch()
    while True:
        claim = None  # a folder that is away counts as a change
        with contextlib.suppress(OSError):
            claim = leases.newest(paths.lease)
        if claim is not None and claim.ended is not None:
            return claim.ended
        if watch.unchanged(time.monotonic(), claim) > spec.policy.orphan_timeout:
            print_status("nobody looks after this run any more")
            return EXIT_TRY_AGAIN
        time.sleep(RENEW)


def _ask_to_stop(paths: RunPaths, number: int, frame: object) -> None:
    with contextlib.suppress(OSError):
        paths.stop.touch()
