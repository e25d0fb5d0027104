"""Runs in the job that `--replenish` has submitted, where `slurm-ft run` joins the run in place of starting one.

The job repeats the user's script up to that command. So it passes over the script's earlier runs, and ends without
returning to the script, whose further lines expect a finished training. A script that slurm-ft has written runs this
module as its last command.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from collections.abc import Sequence
from typing import NoReturn

from slurm_ft import env
from slurm_ft.controller.replacement_job import EarlierRun, ReplacementJob
from slurm_ft.controller.spec_changes import program_of
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_DONE, EXIT_TRY_AGAIN, SlurmFTError
from slurm_ft.head.head import print_status
from slurm_ft.join import stay
from slurm_ft.node.rank_command import detect_launcher
from slurm_ft.run_folder import job_record
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm import srun_syntax
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.submit.batch_step import is_batch_script, is_secondary_task
from slurm_ft.submit.own_job import command_words
from slurm_ft.util.files import read_json

CANCEL_INTERVAL = 30.0


def take_part(command: Sequence[str] = ()) -> NoReturn:
    """Takes the place of a `slurm-ft run` with this command."""
    paths = RunPaths(os.environ[env.REPLENISHED_RUN])
    os.environ.pop("SLURM_ARRAY_JOB_ID", None)  # it is the head's, and this job would requeue that task
    code = EXIT_DONE
    try:
        if command and detect_launcher(command) == "srun":
            _, command = srun_syntax.split(command[1:])
        if command and (earlier := _pass_over(paths, command)):
            print_status(f"this job is for the run in {paths.root}, so it skips the script's earlier run")
            sys.exit(earlier.code)
        if is_secondary_task(os.environ):
            _wait_for_slurm()
        stay.join(stay.JoinRequest(lambda: paths, command=command))
    except SlurmFTError as error:
        error.show()
        code = error.exit_code
    except Exception:  # the script must not go on after a bug either
        sys.excepthook(*sys.exc_info())
        code = EXIT_TRY_AGAIN
    if not is_batch_script(os.environ):
        _cancel_own_job()
        code = code or EXIT_TRY_AGAIN
    sys.exit(code)


def _pass_over(paths: RunPaths, command: Sequence[str]) -> EarlierRun | None:
    """Returns the earlier run of the script to which the command belongs, if any.

    Each counts once, because the commands of a sweep may differ only in their environment. Their order is no help,
    because a script may skip the runs that it has finished.
    """
    try:
        runs = ReplacementJob.read(paths).earlier_runs
    except SlurmFTError:  # the run has ended, which the attempt to join will say
        return None
    words = command_words(command, os.environ["SLURM_JOB_ID"])
    task = f"{job_record.incarnation(os.environ)}.{os.environ.get('SLURM_PROCID', 0)}"
    for index, run in enumerate(runs):
        if run.words == words:
            with contextlib.suppress(FileExistsError):
                (paths.replacement_logs / f".{task}.passed-{index}").touch(exist_ok=False)
                return run
    program = program_of(command)
    if program == program_of(RunSpec.from_json(read_json(paths.spec)).replica.command):
        return None
    return next((run for run in runs if run.program == program), None)


def _cancel_own_job() -> None:
    """Has Slurm end the job while the script still waits for this process. Returns only if Slurm denies that."""
    print_status("cancelling this job, because the rest of its script is for the run's own job")
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # a script that traps it would go on once this process has exited
    client = SlurmClient()
    job_id = os.environ["SLURM_JOB_ID"]
    parent = os.getppid()
    with contextlib.suppress(SlurmFTError):
        while True:
            if not client.is_ending(job_id):  # scancel would undo a requeue
                client.cancel(job_id)
            _exit_after(parent)


def _exit_after(parent: int) -> None:
    """Waits a while. Exits once the parent is gone, so that the nodes are not held until Slurm's SIGKILL."""
    deadline = time.monotonic() + CANCEL_INTERVAL
    while time.monotonic() < deadline:
        if os.getppid() != parent:
            sys.exit(EXIT_TRY_AGAIN)
        time.sleep(stay.POLL_INTERVAL)


def _wait_for_slurm() -> NoReturn:
    """Keeps a further task of `srun slurm-ft run` until the first has ended the job."""
    while True:
        signal.pause()


if __name__ == "__main__":
    take_part()
