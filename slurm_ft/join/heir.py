"""The guard (guard.py) in a job of a shared run: `python -m slurm_ft.join.heir RUN_FOLDER STAY JOB NODE`.

That job may be the only one, so its replicas on the other nodes may hold the only state, and have no head. The guard
therefore takes the place of the script's process until they have left or saved, and then requeues the job.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import time
from typing import NamedTuple

from slurm_ft.agent.failover import MAX_STAGGER, stale_after
from slurm_ft.core.spec import RunSpec
from slurm_ft.head.exclusion import last_state
from slurm_ft.head.head import HeadLocation, print_status
from slurm_ft.join import guard, shared, task_end
from slurm_ft.join.probe_task import controller_error
from slurm_ft.join.seat import Claimant, Seat
from slurm_ft.join.service import Candidate, Outcome
from slurm_ft.launch.base import Session
from slurm_ft.observe.shared_runs import FINAL_CODES
from slurm_ft.run_folder import lease as leases
from slurm_ft.run_folder import linked_files
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.submit.placement import head_address
from slurm_ft.util.files import read_json
from slurm_ft.util.processes import redirect_output
from slurm_ft.util.storage import retry

POLL_INTERVAL = 2.0


class _Vacancy(NamedTuple):
    """The claim of a head that is gone, and the seconds for which nobody has renewed or followed it."""

    claim: leases.Claim
    seconds: float


def inherit(run_folder: str, stay: str, job_id: str, script_host: str) -> None:
    """`stay` is the job's `JoinedJob.id`."""
    paths = RunPaths(run_folder)
    spec = RunSpec.from_json(retry(read_json, paths.spec))
    vacancy = _wait_for_loss(paths, job_id, script_host, spec.policy.head_timeout)
    try:
        _leave(paths, spec, stay, job_id, vacancy)
    finally:
        if not SlurmClient().is_ending(job_id):  # scancel would undo the requeue
            guard.cancel(job_id)


def _wait_for_loss(paths: RunPaths, job_id: str, script_host: str, head_timeout: float) -> _Vacancy | None:
    """Returns once the script has failed to replace a head that is gone, or with None once Slurm has given its node up.

    Slurm needs five minutes by default, in which the job may reach its time limit.
    """
    watch = leases.LeaseWatch()
    asked_at = time.monotonic()
    while True:
        time.sleep(POLL_INTERVAL)
        claim = leases.newest_if_readable(paths.lease)
        unchanged = watch.unchanged(time.monotonic(), claim)
        if claim is not None and claim.ended is None:
            # A script claims a resigned lease without an election.
            patience = stale_after(head_timeout) if claim.is_resigned else head_timeout + MAX_STAGGER
            if unchanged > patience and _has_lost_controller(paths):
                return _Vacancy(claim, unchanged)
        if time.monotonic() - asked_at >= guard.POLL_INTERVAL:
            if guard.has_lost_node(job_id, script_host):
                return None
            asked_at = time.monotonic()


def _has_lost_controller(paths: RunPaths) -> bool:
    """Nobody renews the lease either while the controller waits for the file system, or the head cleans up."""
    with contextlib.suppress(OSError):
        return bool(controller_error(linked_files.read(paths.endpoint))) and last_state(paths).ended is None
    return False


def _leave(paths: RunPaths, spec: RunSpec, stay: str, job_id: str, vacancy: _Vacancy | None) -> None:
    redirect_output(paths.head_log, paths.head_log)
    own = retry(Session.read, paths, stay)
    host = os.environ["SLURMD_NODENAME"]
    location = HeadLocation(job_id, own.hosts, host, head_address(host, os.environ, ()))
    claimant = Claimant(paths, spec, location, lambda has_session: contextlib.nullcontext())
    candidate = Candidate(paths, spec, retry(Session.read, paths), own, None, time.monotonic(), is_heir=True)
    outcome, ended = asyncio.run(_serve(candidate, Seat(claimant), vacancy))
    print_status(f"job {job_id}: {outcome.why}")
    if ended is not None:
        task_end.after_run(claimant, outcome, ended, has_script=False)
    elif outcome.run_code not in FINAL_CODES:
        task_end.after_stay(claimant, outcome)


async def _serve(candidate: Candidate, seat: Seat, vacancy: _Vacancy | None) -> tuple[Outcome, int | None]:
    if vacancy is not None:  # a second election would only cost the job's time
        await seat.succeed(vacancy.claim, vacancy.seconds)
    return await shared.serve(candidate, seat)


if __name__ == "__main__":
    inherit(*sys.argv[1:])
