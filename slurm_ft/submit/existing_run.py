"""What a job has done with a run so far, from which numbered_runs.py chooses a command's folder."""

from __future__ import annotations

import contextlib
import os
import signal
from functools import cached_property
from typing import Any

from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import RunFolderError, TryAgain
from slurm_ft.head.requeue import FINISHED
from slurm_ft.launch.base import Session
from slurm_ft.observe.ledger import Ledger, ledger_of
from slurm_ft.run_folder import outcome
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit.layout import with_recorded_layout
from slurm_ft.util.files import read_json, write_json

EXIT_CTRL_C = 128 + signal.SIGINT


class ExistingRun:
    """An existing run, as the job `job_id` sees it."""

    def __init__(self, paths: RunPaths, job_id: str) -> None:
        self.paths = paths
        self.spec = RunSpec.from_json(read_json(paths.spec))
        self._job_id = job_id
        self._has_run_in_job = Session.read(paths).job_id == job_id
        self._skip: dict[str, Any] = {}
        with contextlib.suppress(RunFolderError):
            self._skip = read_json(paths.skipped)

    @cached_property
    def _ledger(self) -> Ledger:
        return ledger_of(self.paths)

    @property
    def code(self) -> int | None:
        """The exit code with which the run has ended, if it has."""
        logged = self._ledger.state.ended
        if logged is not None:
            return logged
        last_job = str(self._ledger.run_info.get("job_id", ""))
        return outcome.unlogged_exit_code(self.paths, last_job)

    @property
    def is_finished(self) -> bool:
        """Whether it has no work left for a later job."""
        return self.code in FINISHED

    @property
    def is_of_job(self) -> bool:
        """Whether this job has run or skipped it, before or after a requeue."""
        return self._has_run_in_job or self._skip.get("job_id") == self._job_id

    @property
    def is_reached(self) -> bool:
        """Whether an earlier command has had it since the script last started."""
        if self._skip == _skip_record(self._job_id):
            return True
        return self._has_run_in_job and self._ledger.run_info.get("restart", 0) == _requeues()

    @property
    def was_interrupted(self) -> bool:
        """Whether this job ran it until a requeue or Ctrl-C."""
        if not self._has_run_in_job:
            return False
        if self.code == EXIT_CTRL_C:
            return True
        return not self.is_reached and not self.is_finished

    @property
    def was_stopped(self) -> bool:
        """Whether the user has ended it, with `stop` or Ctrl-C."""
        return self._ledger.state.stop_reason is Reason.USER_STOP or self.code == EXIT_CTRL_C

    def is_same(self, spec: RunSpec) -> bool:
        """Returns whether `spec` is this run's command, with the same options."""
        return self.spec == with_recorded_layout(spec, self.paths)

    def check_not_requeueing(self) -> None:
        """Raises TryAgain if this job is being requeued to continue the run."""
        with contextlib.suppress(RunFolderError, KeyError):
            if read_json(self.paths.again)["job_id"] == self._job_id:
                raise TryAgain(
                    f"job {self._job_id} is being requeued for run {self.paths.root.name}",
                    "this run starts after that one finishes",
                )


def mark_skipped(paths: RunPaths, job_id: str) -> None:
    """Records that the job has found this run ended, so that the next run of its script takes the next folder."""
    with contextlib.suppress(OSError, RunFolderError):
        write_json(paths.skipped, _skip_record(job_id))


def _skip_record(job_id: str) -> dict[str, Any]:
    return {"job_id": job_id, "restart": _requeues()}


def _requeues() -> int:
    return int(os.environ.get("SLURM_RESTART_COUNT") or 0)
