"""From a RunSpec and a few choices to one Slurm job for the run, or a chain of jobs in one run folder.

`slurm-ft submit` and the Python API share `prepare`, which looks at nothing but its arguments, and `to_slurm`.

submitit pickles `LookAfter`, submits our script and starts it again in the job's batch step; the script is rendered
from `sbatch_templates/`, so what `--dry-run` shows is what is submitted.

All links of a chain are submitted at once, each to begin when the one before it has ended in whatever way
(`--dependency=afterany`). So what ends a link, the loss of its head host too, cannot end the chain, and each link
gathers priority in the queue while its forerunners run. A run that has ended cancels the links that are left; one
that slips through finds the run ended and leaves (controller/requeue.py).
"""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass
from typing import Any

from slurm_ft import env
from slurm_ft.controller.requeue import skip_reason
from slurm_ft.controller.session import open_run, supervise_run
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import SlurmFTError
from slurm_ft.observe.summary import exit_summary
from slurm_ft.paths import RunPaths
from slurm_ft.submit.batch_step import cancel_job_if_stopped, job_warnings
from slurm_ft.submit.job_log import stream_to_job_log
from slurm_ft.submit.placement import allocation_placement, check_gpus
from slurm_ft.submit.time_limit import time_limit_alarm, warning_seconds


@dataclass(frozen=True)
class SuperviseRun:
    """What the job runs, on its first host. Leaves with the run's exit code, which is then the job's. `signal` is a
    --signal of the user's own and `tail` the rank whose output goes into the job's log, '' without one."""

    spec: dict[str, Any]
    run_dir: str
    signal: str = ""
    tail: str = ""
    verbose: bool = False

    def __call__(self) -> None:
        spec = RunSpec.from_json(self.spec)
        try:
            os.environ.setdefault(env.SIGNAL, self.signal or f"B:USR2@{warning_seconds(spec.policy)}")
            place = allocation_placement(os.environ)
            check_gpus(place, os.environ)
            paths = RunPaths(self.run_dir.replace("%j", place.job_id))
            over = skip_reason(paths, os.environ)
            if over:
                print(over, file=sys.stderr)
                return
            open_run(paths, spec)
            for words in job_warnings():
                print(f"warning: {words}", file=sys.stderr)
            with stream_to_job_log(paths, self.tail, self.verbose):
                code = supervise_run(paths, place, *time_limit_alarm(spec.policy, place.job_id), spec=spec)
            print(*exit_summary(paths, code), sep="\n", file=sys.stderr)
        except SlurmFTError as error:
            error.show()
            code = error.exit_code
        cancel_job_if_stopped(code, os.environ)
        if code:
            # Not an exception for submitit: its traceback would hide the report of what really failed.
            raise SystemExit(code)
