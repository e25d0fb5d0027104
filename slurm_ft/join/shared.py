"""The course of one job of a shared run, which no job owns: `slurm-ft run --jobs N` in a task of a job array.

Every job joins the run, also the one that has the head (seat.py). A job that finds no head claims the lease. It
continues the last session if a job of that may still hold a state, and otherwise begins a new one. task_end.py has
what follows the stay.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from slurm_ft.core.job_decisions import Refusal
from slurm_ft.core.job_state import LeaveCause
from slurm_ft.core.run_end import needs_session_for_first
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_TRY_AGAIN, SlurmFTError, UsageError
from slurm_ft.head.exclusion import last_state
from slurm_ft.head.head import CONTROLLER_START_TIMEOUT, HeadLocation, print_status
from slurm_ft.head.session import begin_shared_session, writing_folder
from slurm_ft.join import fit, stay, task_end
from slurm_ft.join.event_copy import copying_events
from slurm_ft.join.guard import guarding
from slurm_ft.join.seat import Claimant, JobLog, Seat
from slurm_ft.join.service import Candidate, JobService, Outcome
from slurm_ft.launch.base import Session
from slurm_ft.launch.slurm.all_gpus import release_holder
from slurm_ft.launch.slurm.srun_command import array_task
from slurm_ft.observe.shared_runs import FINAL_CODES, array_of
from slurm_ft.run_folder import lease as leases
from slurm_ft.run_folder.lease import Claim, Lease, LeaseWatch
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient, Unreachable
from slurm_ft.util import log_level, lookup
from slurm_ft.util.stdio import ignore_stdio_errors
from slurm_ft.util.storage import retry

HEIR = "slurm_ft.join.heir"
HEAD_END_TIMEOUT = 120.0
"""Seconds for the head to end after its run. It may have `--on-event` commands to wait for."""


class _Turn(NamedTuple):
    """How a job enters the run. Without a `lease` it joins another job's head, unless the run has ended with `code`."""

    lease: Lease | None = None
    is_new_session: bool = False
    code: int | None = None


def take_part(paths: RunPaths, spec: RunSpec, location: HeadLocation, job_log: JobLog) -> int:
    """Serves the run until this job may end, and returns the job's exit code. That is 0 in only one job."""
    ignore_stdio_errors()
    log_level.configure("head")
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an inherited SIG_IGN would discard the children's exit codes
    claimant = Claimant(paths, spec, replace(location, job_id=array_task(os.environ)), job_log)
    while True:
        since = time.monotonic()
        with writing_folder(paths):
            turn = _wait_for_turn(claimant)
        if turn.code is not None:
            return task_end.follow_end(claimant, turn.code)
        outcome, ended = asyncio.run(_stay(claimant, turn, since))
        print_status(outcome.why)
        # A job that has arrived while the others were stopping begins the next session, also if it has ended theirs.
        has_missed_session = outcome.run_code is not None and not outcome.has_joined and not turn.is_new_session
        is_free = outcome.cause in (None, LeaveCause.LOST) and (outcome.may_rejoin or has_missed_session)
        if ended == EXIT_TRY_AGAIN and outcome.cause is None and needs_session_for_first(last_state(paths)):
            continue  # that is short, and not worth a wait in the queue
        if ended is not None and not (is_free and ended == EXIT_TRY_AGAIN):
            return task_end.after_run(claimant, outcome, ended)
        must_ask_lease = outcome.run_code not in (None, EXIT_TRY_AGAIN)  # the head's job may die before it says so
        if not is_free and not must_ask_lease:
            return task_end.after_stay(claimant, outcome)


# --- Entering the run ------------------------------------------------------------------------------------------------


def _wait_for_turn(claimant: Claimant) -> _Turn:
    """Waits until this job has the lease, another's head runs, or the run is over. Raises Held and OSError."""
    watch = LeaseWatch()
    previous = None
    while True:
        claim = retry(leases.newest, claimant.paths.lease) or Claim(0)
        unchanged = watch.unchanged(time.monotonic(), claim)
        is_own = array_of(claim.job_id) == claimant.array
        if is_own and claim.ended is not None and claim.ended in FINAL_CODES:
            return _Turn(code=claim.ended)
        if _is_free(claim, unchanged, claimant.spec.policy.head_timeout):
            if turn := _claim(claimant, claim, unchanged):
                return turn
        elif previous not in (None, claim) and claim.beat >= leases.CONTROLLER_BEAT_OFFSET:
            if not is_own:
                raise leases.held_by(claim)
            return _Turn()
        previous = claim
        time.sleep(stay.POLL_INTERVAL)


def _is_free(claim: Claim, unchanged: float, head_timeout: float) -> bool:
    """A claim is not renewed until its job has prepared the session. It may even be empty while it is being written."""
    if not claim.epoch or claim.ended is not None or claim.is_resigned:
        return True
    return unchanged > (head_timeout if claim.beat else CONTROLLER_START_TIMEOUT)


def _claim(claimant: Claimant, current: Claim, silence: float) -> _Turn | None:
    is_own = array_of(current.job_id) == claimant.array or not current.job_id
    continues = bool(current.epoch) and current.ended is None and is_own and _has_open_session(claimant)
    lease = retry(claimant.claim_after, current, silence if continues and not current.is_resigned else 0.0)
    if lease is None:
        return None
    if not continues:
        try:
            begin_shared_session(
                claimant.paths, claimant.spec, replace(claimant.location, job_id=claimant.array), lease
            )
        except SlurmFTError:
            with contextlib.suppress(OSError), contextlib.closing(lease):
                lease.resign()
            raise
    return _Turn(lease, is_new_session=not continues)


def _has_open_session(claimant: Claimant) -> bool:
    """Returns whether the last session has an end to act on, or a job that Slurm may still be running."""
    paths = claimant.paths
    with contextlib.suppress(SlurmFTError):
        if Session.read(paths).job_id != claimant.array:
            return False
    state = last_state(paths)
    if state.ended is not None:
        return state.ended in FINAL_CODES and state.array == claimant.array
    if not state.joined_jobs:
        return False
    tasks = SlurmClient().array_tasks(claimant.array)
    if isinstance(tasks, Unreachable):
        return True
    running = {(name, task.requeues) for name, task in tasks.items() if task.state.state.running}
    ending = {name for name, task in tasks.items() if task.state.is_ending}  # these may be saving until the SIGKILL
    return any((job.task, job.restarts) in running or job.task in ending for job in state.joined_jobs)


# --- One stay --------------------------------------------------------------------------------------------------------


async def _stay(claimant: Claimant, turn: _Turn, since: float) -> tuple[Outcome, int | None]:
    """Returns how the stay has ended, and the run's exit code if this job's head has ended the run."""
    paths = claimant.paths
    seat = Seat(claimant)
    if turn.lease is not None:
        seat.take(turn.lease, turn.is_new_session)
    try:
        request = stay.JoinRequest(lambda: paths, command=claimant.spec.replica.command)
        try:
            await asyncio.to_thread(fit.check_version, paths)
        except UsageError as error:  # after an upgrade, it fits once the older jobs have left
            return Outcome(error.message, refusal=Refusal(error.message, error.hint)), None
        candidate = await asyncio.to_thread(stay.prepare, paths, request, since)
        with contextlib.ExitStack() as stack:
            if candidate.own.holds_cores:
                stack.callback(release_holder, candidate.own.allocation)
            stack.enter_context(guarding(candidate.own, ("-m", HEIR, str(paths.root), candidate.own.id)))
            while not await asyncio.to_thread(lookup.exists, paths.endpoint):  # the run's first controller is starting
                if not seat.is_held:
                    return Outcome("the run has no controller", may_rejoin=seat.failure is None), seat.ended
                await asyncio.sleep(stay.POLL_INTERVAL)
            stack.enter_context(copying_events(paths, candidate.own.id, _unless_head(seat)))
            return await serve(candidate, seat)
    finally:
        await seat.vacate()


def _unless_head(seat: Seat) -> Callable[[str], None]:
    """The head's job logs all events, including its own."""

    def say(line: str) -> None:
        if not seat.was_taken:
            print_status(line)

    return say


async def serve(candidate: Candidate, seat: Seat) -> tuple[Outcome, int | None]:
    """Serves the run, and stands for its head. Returns the same as `_stay`."""
    service = JobService(candidate, print_status)

    async def end_with_head() -> None:
        await seat.is_over.wait()
        service.end_with_head(seat.ended)

    outcome = await service.run(seat.stand(service.silence, service.is_leaving), end_with_head())
    if outcome.run_code is not None and seat.is_held:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(HEAD_END_TIMEOUT):
                await seat.is_over.wait()
    await seat.vacate()
    return outcome, seat.ended
