"""The course of a job that joins a run: waits for the run, prepares the job, serves the run, and requeues the job."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from slurm_ft import env
from slurm_ft.core.job_decisions import Refusal
from slurm_ft.core.job_state import LeaveCause
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import LaunchError, RunFolderError, SlurmFTError, UsageError
from slurm_ft.head.head import CONTROLLER_START_TIMEOUT, print_status
from slurm_ft.head.requeue import FINISHED, RetryBudget
from slurm_ft.head.session import export_session
from slurm_ft.join import fit
from slurm_ft.join.event_copy import copying_events
from slurm_ft.join.guard import guarding
from slurm_ft.join.service import Candidate, JobService, Outcome
from slurm_ft.launch.base import Session
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.slurm.all_gpus import release_holder
from slurm_ft.run_folder import job_record
from slurm_ft.run_folder import lease as leases
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import Done, JobView, SlurmClient
from slurm_ft.submit.placement import allocation_placement, check_gpus
from slurm_ft.util import secrets
from slurm_ft.util.files import read_json
from slurm_ft.util.storage import retry

START_TIMEOUT = 90.0
"""Seconds for which a job waits for a run without a head, whose job may have started at the same time."""
POLL_INTERVAL = 0.25
SEARCH_INTERVAL = 3.0
"""Seconds between searches for the run, each of which may query Slurm."""


@dataclass(frozen=True)
class JoinRequest:
    """What the user has asked for.

    Attributes:
        find_run: Returns the run's folder. Raises RunFolderError while it does not exist.
        nodes: How many nodes join a local run. The default is those of one replica.
        requeues: Whether the job requeues itself after its time limit or a preemption.
        command: The program that this job's script would run, if it names one.
    """

    find_run: Callable[[], RunPaths]
    nodes: int | None = None
    requeues: bool = True
    command: Sequence[str] = ()


def join(request: JoinRequest) -> Outcome:
    """Serves a run until this job may end. Raises UsageError if it does not fit."""
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an inherited SIG_IGN would discard the children's exit codes
    since = time.monotonic()
    paths = _wait_for_folder(request.find_run, since + START_TIMEOUT)
    fit.check_owner(paths)
    while True:
        deadline = max(since + START_TIMEOUT, time.monotonic() + CONTROLLER_START_TIMEOUT)
        if why_not := _wait_for_head(paths, deadline):
            print_status(why_not)
            return Outcome(why_not)
        fit.check_version(paths)
        fit.check_kind_of_run(RunSpec.from_json(retry(read_json, paths.spec)))
        candidate = prepare(paths, request, since)
        try:
            with guarding(candidate.own), copying_events(paths, candidate.own.id, print_status):
                outcome = asyncio.run(_serve(candidate))
        finally:
            if candidate.own.holds_cores:
                release_holder(candidate.own.allocation)
        if outcome.refusal is not None:
            raise UsageError(f"this job cannot join: {outcome.refusal.error}", outcome.refusal.hint)
        if not outcome.may_rejoin:
            break
        print_status(f"{outcome.why}; joining again")
        since = time.monotonic()

    # A time limit that is too short for a heal would be so again.
    was_of_use = outcome.cause is LeaveCause.TIME_LIMIT and outcome.has_trained
    was_cut_short = (was_of_use or outcome.cause is LeaveCause.PREEMPTED) and outcome.run_code is None
    wants_requeue = request.requeues and backend_of(candidate.spec.cluster).can_requeue
    print_status(outcome.why)
    if was_cut_short and wants_requeue:
        _requeue(candidate.own.allocation.slurm_id)
    return outcome


async def _serve(candidate: Candidate) -> Outcome:
    return await JobService(candidate, print_status).run()


def _wait_for_folder(find_run: Callable[[], RunPaths], deadline: float) -> RunPaths:
    """Returns the run, whose job may yet have to create it. Raises RunFolderError if it has not by `deadline`."""
    with contextlib.suppress(RunFolderError):
        return find_run()
    print_status(f"the run does not exist yet; waiting for up to {START_TIMEOUT:.0f} s")
    while time.monotonic() < deadline:
        time.sleep(SEARCH_INTERVAL)
        with contextlib.suppress(RunFolderError):
            return find_run()
    return find_run()


def _wait_for_head(paths: RunPaths, deadline: float) -> str | None:
    """Waits until a controller renews the run's lease. Returns why none will, or None."""
    previous = None
    while time.monotonic() < deadline:
        claim = leases.newest_if_readable(paths.lease) or leases.Claim(0)
        if claim.ended in FINISHED:
            return f"the run has ended, with exit code {claim.ended}"
        has_controller = claim.ended is None and claim.beat >= leases.CONTROLLER_BEAT_OFFSET
        if has_controller and previous not in (None, claim):
            return None
        previous = claim
        time.sleep(POLL_INTERVAL)
    return f"the run has not been running for {START_TIMEOUT:.0f} s, so this job ends"


def prepare(paths: RunPaths, request: JoinRequest, since: float) -> Candidate:
    """Describes this job, and sets up this process like a head, so that its job steps inherit what they need."""
    head = retry(Session.read, paths)
    spec = RunSpec.from_json(retry(read_json, paths.spec))
    own = _own_session(paths, spec, request.nodes)
    problem = fit.check_job(spec, head, own, request.command)
    if "SLURM_JOB_ID" in os.environ:
        job_record.add_run(paths.root, os.environ)
    own.write(paths, joined_job=own.id)
    os.environ[env.JOINED_JOB] = own.id
    export_session(own)
    return Candidate(paths, spec, head, own, problem or _enter(paths, spec, head), since)


def _own_session(paths: RunPaths, spec: RunSpec, nodes: int | None) -> Session:
    """Returns this job's nodes and resources. Raises UsageError if it is of another kind than the run's."""
    backend = backend_of(spec.cluster)
    key = secrets.token_hex(6)
    if backend.is_one_machine:
        claim = leases.newest(paths.lease)
        if claim is not None and claim.machine != leases.machine():
            raise UsageError(f"the run is a local one on {claim.host}", "join it there")
        job_id = f"L{os.getpid()}"
        return Session(key, job_id, tuple(f"{job_id}-{index}" for index in range(nodes or spec.replica.hosts)))
    if nodes is not None:
        raise UsageError("--nodes is for local runs", "a Slurm job gives all its nodes: use sbatch's --nodes")
    if "SLURM_JOB_ID" not in os.environ:
        raise UsageError("no Slurm allocation found in the environment", "call `slurm-ft join` in sbatch or salloc")
    location = allocation_placement(os.environ)
    check_gpus(location, os.environ)
    return backend.with_resources(Session(key, location.job_id, location.hosts), spec)


def _enter(paths: RunPaths, spec: RunSpec, head: Session) -> Refusal | None:
    """Changes to the directory against which the run's command resolves its paths, and checks its container."""
    try:
        os.chdir(head.directory)
    except OSError as error:
        return Refusal(f"the run's working directory {head.directory}: {error.strerror}", "mount it on these nodes")
    if spec.replica.image:
        from slurm_ft.agent.containers.probe import check_container  # most runs use no container

        try:
            check_container(spec, paths, os.environ.get("SLURMD_NODENAME") or socket.gethostname().split(".")[0])
        except (LaunchError, UsageError) as error:
            return Refusal(error.message, error.hint)
    return None


def _requeue(job_id: str) -> None:
    """Requeues this job if Slurm allows that, and is not ending it already."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # the requeue sends it, also to Slurm's commands
    client = SlurmClient()
    with contextlib.suppress(SlurmFTError):
        view = client.job(job_id)
        if isinstance(view, JobView) and view.requeue and not view.state.is_ending:
            is_requeued = isinstance(RetryBudget().call(lambda: client.requeue(job_id)), Done)
            print_status("the job is requeued, and will join again" if is_requeued else "the job cannot be requeued")
