"""The callable that submitit pickles at submission and runs in the job's batch step."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass
from typing import Any

from slurm_ft import env
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import SlurmFTError
from slurm_ft.head.head import HeadLocation
from slurm_ft.head.session import open_run, supervise_run
from slurm_ft.head.skipping import skip_reason
from slurm_ft.health.slingshot import vni_warning
from slurm_ft.observe.summary import exit_summary
from slurm_ft.run_folder import job_record, naming
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit.batch_step import cancel_job_if_stopped, job_warnings
from slurm_ft.submit.job_log import stream_to_job_log
from slurm_ft.submit.own_job import job_of_command
from slurm_ft.submit.placement import allocation_placement, check_gpus
from slurm_ft.submit.time_limit import time_limit_alarm, warning_seconds


@dataclass(frozen=True)
class SuperviseRun:
    """Runs the head on the job's first node, and exits with the run's exit code.

    Attributes:
        spec: The RunSpec as JSON.
        run_dir: The run folder. It may have placeholders (run_folder/naming.py).
        signal: The user's own sbatch --signal value, or ''.
        tail: The rank whose output is copied to the job log, or '' for the first.
        verbose: Whether the job log shows all events.
    """

    spec: dict[str, Any]
    run_dir: str
    signal: str = ""
    tail: str = ""
    verbose: bool = False

    def __call__(self) -> None:
        spec = RunSpec.from_json(self.spec)
        try:
            placement = self.locate(spec)
            paths = RunPaths(naming.expand(self.run_dir, placement.job_id, os.environ))
            job_record.write_only_run(paths.root, os.environ)
            if skip := skip_reason(paths, os.environ):
                print(skip.message, file=sys.stderr)
                _exit_if_nonzero(skip.code)
                return
            code = self._supervise(spec, paths, placement)
        except SlurmFTError as error:
            error.show()
            code = error.exit_code
        cancel_job_if_stopped(code, os.environ)
        _exit_if_nonzero(code)

    def locate(self, spec: RunSpec) -> HeadLocation:
        """Returns the job's checked nodes, and exports its --signal. Raises UsageError or LaunchError."""
        os.environ.setdefault(env.SIGNAL, self.signal or f"B:USR2@{warning_seconds(spec.policy)}")
        placement = allocation_placement(os.environ)
        check_gpus(placement, os.environ)
        return placement

    def _supervise(self, spec: RunSpec, paths: RunPaths, placement: HeadLocation) -> int:
        """Runs the head until the run ends in this job, and returns the exit code."""
        open_run(paths, spec)
        for warning in [*job_warnings(), vni_warning(spec, placement.hosts, os.environ)]:
            if warning:
                print(f"warning: {warning}", file=sys.stderr)
        with stream_to_job_log(paths, self.tail, self.verbose):
            alarm = time_limit_alarm(spec.policy, placement.job_id)
            code = supervise_run(paths, placement, *alarm, spec=spec, replacement=job_of_command(spec))
        for line in exit_summary(paths, code):
            print(line, file=sys.stderr)
        return code


def _exit_if_nonzero(code: int) -> None:
    if code:
        # For any other exception submitit prints a traceback, which would bury the run's failure report.
        raise SystemExit(code)
