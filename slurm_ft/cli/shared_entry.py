"""The program of each job's batch step after `slurm-ft submit --jobs N -- COMMAND`.

It reads the array's one pickle. submitit's own program would look for a pickle per task, and requeue on a signal.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

from submitit.core.utils import JobPaths

from slurm_ft.cli.shared_job import take_part
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import RunFolderError, SlurmFTError
from slurm_ft.submit import shared_folder
from slurm_ft.submit.job_entry import load_submission
from slurm_ft.submit.job_main import SuperviseRun
from slurm_ft.util import lookup

PICKLE_TIMEOUT = 60.0
POLL_INTERVAL = 0.5


def main(folder: str) -> int:
    """Returns the job's exit code. `folder` has submitit's files."""
    try:
        submitted = _load(folder)
        spec = RunSpec.from_json(submitted.spec)
        location = submitted.locate(spec)
        paths = shared_folder.folder_of(submitted.run_dir, os.environ)
        shared_folder.enter(paths, spec.policy.jobs, os.environ)
        return take_part(paths, spec, location, submitted.tail, submitted.verbose)
    except SlurmFTError as error:
        error.show()
        return error.exit_code


def _load(folder: str) -> SuperviseRun:
    """Waits for the pickle, which gets its name only after sbatch has returned the array's ID."""
    file = Path(JobPaths(folder, job_id=os.environ["SLURM_ARRAY_JOB_ID"]).submitted_pickle)
    deadline = time.monotonic() + PICKLE_TIMEOUT
    while not lookup.exists(file):
        if time.monotonic() > deadline:
            hint = "submit again, with a --runs folder that all nodes share"
            raise RunFolderError(f"the job's specification `{file}` is missing", hint)
        time.sleep(POLL_INTERVAL)
    submitted: SuperviseRun = load_submission(file).function
    return submitted


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
