"""The submitit Job for a slurm-ft run.

submitit loads this module in every program that uses it, so the rest of slurm-ft is imported lazily.
"""

from __future__ import annotations

import subprocess
import time
from typing import TYPE_CHECKING, Any

from submitit.core.utils import UncompletedJobError
from submitit.slurm.slurm import SlurmInfoWatcher, SlurmJob

from slurm_ft.submit.submitit_files import NO_OUTCOME, run_folder
from slurm_ft.util import lookup

if TYPE_CHECKING:
    from slurm_ft.api import Run
    from slurm_ft.observe.status import RunStatus


WARNING_SIGNAL = "USR2"
"""The warning that the batch step handles. It then sends the tasks submitit's signal (SUBMITIT_PREEMPT_SIGNAL)."""

FINAL_STATES = frozenset({"COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "OUT_OF_MEMORY", "DEADLINE", "REVOKED"})
"""Slurm's final job states. They are repeated here because a job may be queried at exit, when imports fail."""


class JobState(str):
    """A Slurm job state. `in` and `startswith` also match the run's state (`own`), such as `DONE:0`."""

    def __new__(cls, slurm_state: str, own: str = "") -> JobState:
        state = super().__new__(cls, slurm_state)
        state.own = own
        return state

    own: str

    def __contains__(self, part: object) -> bool:
        return isinstance(part, str) and (super().__contains__(part) or part in self.own)

    def startswith(self, *arguments: Any) -> bool:
        return super().startswith(*arguments) or self.own.startswith(*arguments)


class QueueWatcher(SlurmInfoWatcher):  # type: ignore[misc]  # submitit's types are skipped by mypy
    """Polls all jobs with one squeue call. submitit's watcher uses sacct, which some sites lack."""

    def update(self) -> None:
        from slurm_ft.slurm.client import SlurmClient, Unreachable

        self._num_calls += 1
        jobs = SlurmClient().my_jobs()
        self._last_status_check = time.time()
        if isinstance(jobs, Unreachable):
            return
        rows = [f"{job.array_id or job.job_id}|{job.state.state.name}|{job.nodelist}" for job in jobs]
        listed = self.read_info("\n".join(["JobID|State|NodeList", *rows]))
        # squeue truncates a long list of pending array tasks.
        waiting = {job.array_id.partition("_")[0] for job in jobs if "[" in job.array_id}
        self._info_dict.update(listed)
        for job_id in self._registered - self._finished:
            gone = job_id not in listed and job_id.partition("_")[0] not in waiting
            if gone or self.is_done(job_id, mode="cache"):
                self._finished.add(job_id)

    def is_done(self, job_id: str, mode: str = "standard") -> bool:
        return self.get_state(job_id, mode) in FINAL_STATES or job_id in self._finished


class SlurmFTJob(SlurmJob):  # type: ignore[misc]
    """A submitit job that is a slurm-ft run. `run` provides its status, incidents and report."""

    watcher = QueueWatcher(delay_s=60)

    @property
    def run(self) -> Run:
        from slurm_ft.api import Run

        return Run(run_folder(self.paths.folder, self.job_id), self.job_id)

    @property
    def state(self) -> str:
        """The Slurm job state. It is derived from the run folder if possible, and queried from Slurm otherwise."""
        from slurm_ft.errors import SlurmFTError

        try:
            status = self.run.status()
        except SlurmFTError:
            return JobState(super().state)
        if status.started is None:
            return JobState(super().state)
        slurm_state = self._slurm_state(status)
        if slurm_state is None:
            slurm_state = super().state
        return JobState(slurm_state, status.state())

    def _slurm_state(self, status: RunStatus) -> str | None:
        """Maps a started run's status to a Slurm state. Returns None if only Slurm knows, as for a possible requeue."""
        if status.ended is None:
            return "RUNNING" if self._is_supervised() else None
        if not lookup.exists(self.paths.result_pickle):
            return None
        return "FAILED" if status.ended else "COMPLETED"

    def _is_supervised(self) -> bool:
        from slurm_ft.observe.liveness import AbandonedCheck

        paths = self.run.paths
        return lookup.exists(paths.events) and not AbandonedCheck(paths)()

    def done(self, force_check: bool = False) -> bool:
        if self._sub_jobs:
            return all(job.done(force_check) for job in self._sub_jobs)
        if lookup.exists(self.paths.result_pickle):
            return True
        if self._is_supervised():
            return False
        return bool(self.watcher.is_done(self.job_id, mode="force" if force_check else "standard"))

    def _get_outcome_and_result(self) -> tuple[str, Any]:
        """Returns the task's outcome. Like submitit, raises UncompletedJobError if the task produced none."""
        outcome, result = super()._get_outcome_and_result()
        if outcome == "error" and NO_OUTCOME in result.partition("\n")[0]:
            raise UncompletedJobError(result)
        return outcome, result

    def _interrupt(self, timeout: bool = False) -> None:
        """Sends the job Slurm's warning signal. submitit infers timeout or preemption from the elapsed time."""
        signal = f"--signal={WARNING_SIGNAL}"
        subprocess.check_call(["scancel", "--batch", signal, self.job_id])
