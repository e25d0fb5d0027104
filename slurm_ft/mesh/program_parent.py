"""The parent process of a launched program: `python -m slurm_ft.mesh.program_parent FOLDER`.

Slurm ends a job with its batch step. So if the program is killed, as by the OOM killer, this process keeps the job
until its training meshes have saved.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

from submitit.core.utils import JobPaths

from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.launch.process import describe_exit
from slurm_ft.mesh.lifetime.own_job import OwnJob
from slurm_ft.mesh.lifetime.stop_requests import CLIENT_IS_GONE, await_ends, stop_meshes_of_job
from slurm_ft.run_folder.job_record import incarnation
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.submit.job_request import JOB_ENTRY
from slurm_ft.submit.submitit_results import write_missing_result
from slurm_ft.util import lookup

FORWARDED_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)


def program_argv(folder: Path) -> list[str]:
    """Returns the command of the user's program, which imports from the working directory and PYTHONPATH as usual."""
    return [sys.executable, "-u", "-m", JOB_ENTRY, str(folder)]


def run_program(folder: Path) -> int:
    """Runs the function that submitit has pickled in `folder`. Returns its exit code, as a shell would."""
    program = subprocess.Popen(program_argv(folder))
    for number in FORWARDED_SIGNALS:
        signal.signal(number, lambda received, _: program.send_signal(received))
    code = program.wait()
    claim(claim_file(folder, os.getpid()))  # the node is not lost, so no successor may call the program again
    await_ends(stop_meshes_of_job(EXIT_TRY_AGAIN, CLIENT_IS_GONE))
    _ensure_result(folder, code)
    return code if code >= 0 else 128 - code


def claim_file(folder: Path, parent: int) -> Path:
    """Returns the file that decides what follows the program of this node whose parent has the PID `parent`."""
    return folder / f"{incarnation(os.environ)}_{os.environ['SLURMD_NODENAME']}_{parent}.claim"


def claim(file: Path) -> bool:
    """Creates a claim file, and returns whether the caller is the first to do so."""
    try:
        file.touch(exist_ok=False)
    except OSError as error:  # a full disk must not leave the job idle
        return not isinstance(error, FileExistsError)
    return True


def _ensure_result(folder: Path, code: int) -> None:
    """Writes a failure as the job's result, if the program has left none and will not run again.

    Without a result, `job.result()` learns of the end only from Slurm's accounting, and never its cause.
    """
    job = OwnJob(os.environ).id
    if lookup.exists(JobPaths(folder, job_id=job).result_pickle):
        return
    may_run_again = code == EXIT_TRY_AGAIN or SlurmClient().is_ending(job)
    if not may_run_again:
        message = f"the program {describe_exit(code)} before it returned"
        print(f"slurm-ft: {message}", file=sys.stderr)
        write_missing_result(folder, job, 0, message)


if __name__ == "__main__":
    sys.exit(run_program(Path(sys.argv[1])))
