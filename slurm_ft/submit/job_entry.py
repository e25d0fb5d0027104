"""The program of a submitted job's batch step: submitit's own, except that it checks the pickle before loading it."""

from __future__ import annotations

if __name__ == "__main__":
    from slurm_ft.util import own_python

    if not own_python.is_own_process():  # the program of `Cluster.launch`, whose pickle needs this module
        own_python.import_without_working_directory("slurm_ft.mesh.jobs")

import pickle
import sys
from pathlib import Path
from typing import Any

from submitit.core import submission, utils

from slurm_ft.errors import RunFolderError
from slurm_ft.util import private


def load_submission(path: str | Path) -> Any:
    try:
        with private.open_checked(Path(path)) as file:
            return pickle.load(file)
    except private.NotPrivate as reason:
        error = RunFolderError(
            f"the job does not start, because loading its specification can run code: {reason}",
            "submit again, with a --runs folder that only you can write",
        )
        error.show()
        sys.exit(error.exit_code)


if __name__ == "__main__":
    utils.DelayedSubmission.load = load_submission
    submission.submitit_main()
