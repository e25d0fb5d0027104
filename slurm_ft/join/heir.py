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

from slurm_ft.core.spec import RunSpec
from slurm_ft.head.head import HeadLocation, print_status
from slurm_ft.join import guard, shared, task_end
from slurm_ft.join.seat import Claimant, Seat
from slurm_ft.join.service import Candidate
from slurm_ft.launch.base import Session
from slurm_ft.observe.shared_runs import FINAL_CODES
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.submit.placement import head_address
from slurm_ft.util.files import read_json
from slurm_ft.util.processes import redirect_output
from slurm_ft.util.storage import retry


def inherit(run_folder: str, stay: str, job_id: str, script_host: str) -> None:
    """`stay` is the job's `JoinedJob.id`."""
    guard.wait_for_loss(job_id, script_host)
    try:
        _leave(run_folder, stay, job_id)
    finally:
        if not SlurmClient().is_ending(job_id):  # scancel would undo the requeue
            guard.cancel(job_id)


def _leave(run_folder: str, stay: str, job_id: str) -> None:
    paths = RunPaths(run_folder)
    redirect_output(paths.head_log, paths.head_log)
    spec = RunSpec.from_json(retry(read_json, paths.spec))
    own = retry(Session.read, paths, stay)
    host = os.environ["SLURMD_NODENAME"]
    location = HeadLocation(job_id, own.hosts, host, head_address(host, os.environ, ()))
    claimant = Claimant(paths, spec, location, lambda has_session: contextlib.nullcontext())
    candidate = Candidate(paths, spec, retry(Session.read, paths), own, None, time.monotonic(), is_heir=True)
    outcome, ended = asyncio.run(shared.serve(candidate, Seat(claimant)))
    print_status(f"job {job_id}: {outcome.why}")
    if ended is not None:
        task_end.after_run(claimant, outcome, ended, has_script=False)
    elif outcome.run_code not in FINAL_CODES:
        task_end.after_stay(claimant, outcome)


if __name__ == "__main__":
    inherit(*sys.argv[1:])
