"""A head on another host: `python -m slurm_ft.submit.takeover --run-dir DIR --epoch N ...`.

An agent starts it in a step of its own, or without Slurm as a process of its own, after it has claimed the epoch
(slurm_ft/agent/failover.py). It goes on in the session that the first head began. Two things that the batch
script would have done are its own: Slurm's warning before the time limit goes to the batch script alone, so it
sets an alarm; and the job does not end with it, so it ends the job. A first head that was only stopped does
that by itself, with the run's exit code, so it is given a moment.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from functools import partial

from slurm_ft.controller.head import HeadLocation
from slurm_ft.controller.requeue import requeue_or_end
from slurm_ft.controller.session import release_run, run_head
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_TRY_AGAIN, SlurmFTError
from slurm_ft.files import read_json
from slurm_ft.launch.base import Session
from slurm_ft.lease import Deposed, Lease
from slurm_ft.paths import RunPaths
from slurm_ft.processes import open_log
from slurm_ft.slurm.client import SlurmClient, Unreachable
from slurm_ft.stdio import ignore_stdio_errors
from slurm_ft.storage import retry
from slurm_ft.submit.time_limit import seconds_until_warning, warning_seconds

BATCH_EXIT_GRACE = 4.0
RETRY_DELAY = 30.0
SUBMITIT_TASK = "slurm_ft.submitit_plugin.task"
"""Stands in the command of a submitit job's run, before submitit's folder."""


def end_job(job_id: str) -> None:
    """End the job, which outlives its batch script's host. Tries until Slurm answers."""
    time.sleep(BATCH_EXIT_GRACE)
    while isinstance(answer := SlurmClient().cancel(job_id), Unreachable):
        print(f"slurm-ft: job {job_id} cannot be ended yet: {answer.reason}", file=sys.stderr, flush=True)
        time.sleep(RETRY_DELAY)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--run-dir", required=True)
    parser.add_argument("--epoch", type=int, required=True)
    parser.add_argument("--host", required=True)
    parser.add_argument("--address", required=True, help="what the other hosts reach this one by")
    options = parser.parse_args()
    paths = RunPaths(options.run_dir)
    with open_log(paths.head_log) as log:  # srun's own pipes end with srun
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    ignore_stdio_errors()
    try:
        sys.exit(take_over(paths, options.epoch, options.host, options.address))
    except SlurmFTError as error:
        error.show()
        sys.exit(error.exit_code)


def take_over(paths: RunPaths, epoch: int, host: str, address: str) -> int:
    """Be the head of a run whose `epoch` was claimed for us; gives the exit code."""
    lease = retry(Lease.resume, paths.lease, epoch)
    spec, session = RunSpec.from_json(retry(read_json, paths.spec)), retry(Session.read, paths)
    on_slurm = spec.cluster == "slurm"
    place = HeadLocation(session.job_id, session.hosts, host, address)
    try:
        warn_in = partial(seconds_until_warning, session.allocation.slurm_id, warning_seconds(spec.policy))
        code = run_head(paths, spec, place, lease, warn_in if on_slurm else lambda: None)
    except Deposed:
        return 0
    release_run(paths, spec, lease, code)
    if on_slurm:
        back = False
        try:
            back = _finish_job(paths, spec, session, code)
        finally:
            if not back:
                end_job(session.allocation.slurm_id)
    return code


def _finish_job(paths: RunPaths, spec: RunSpec, session: Session, code: int) -> bool:
    """What the batch script would have done at the end of the run. Is the job back in the queue?"""
    command = spec.replica.command
    if SUBMITIT_TASK in command:
        from slurm_ft.submit.submitit_results import finish_submitit_job

        folder = command[command.index(SUBMITIT_TASK) + 1]
        return finish_submitit_job(paths, spec, folder, session.allocation.slurm_id, code) == EXIT_TRY_AGAIN
    # Such a job is not put back, but a chain may have to be cancelled.
    if words := requeue_or_end(paths, session, code, may_requeue=False).message:
        print(f"slurm-ft: {words}", file=sys.stderr, flush=True)
    return False


if __name__ == "__main__":
    main()
