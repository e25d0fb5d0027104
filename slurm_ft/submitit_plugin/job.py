"""`submitit.AutoExecutor(folder, cluster="slurm_ft")`: submitit's Slurm executor, with runs of slurm-ft as jobs.

All parameters of submitit's Slurm executor mean what they mean there, under `slurm_` or without a prefix. Those in
OWN are ours, as `slurm_ft_spares=1`; batch.py says what they and their absence mean. A job is submitit's too, with the
run behind it.

submitit imports this in every program that uses it, whatever its cluster, and in every task. So what a run is made of
is imported (batch.py) when it is needed.
"""

from __future__ import annotations

import subprocess
import time
from typing import TYPE_CHECKING, Any

from submitit.core.utils import UncompletedJobError
from submitit.slurm.slurm import SlurmInfoWatcher, SlurmJob, SlurmJobEnvironment

from slurm_ft.submit.submitit_files import NO_OUTCOME, run_folder

if TYPE_CHECKING:
    from slurm_ft.api import Run
    from slurm_ft.observe.status import Snapshot


FINAL_STATES = frozenset({"COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "OUT_OF_MEMORY", "DEADLINE", "REVOKED"})
"""Slurm's words for jobs that are over for good. They stand here too, since a job may be asked about when the program
ends, and nothing can be imported any more."""


class JobState(str):
    """Slurm's word for the state of a job. The run's own, such as `DONE:0`, is found in it too."""

    def __new__(cls, word: str, own: str = "") -> JobState:
        state = super().__new__(cls, word)
        state.own = own
        return state

    own: str

    def __contains__(self, part: object) -> bool:
        return isinstance(part, str) and (super().__contains__(part) or part in self.own)

    def startswith(self, *arguments: Any) -> bool:
        return super().startswith(*arguments) or self.own.startswith(*arguments)


class Watcher(SlurmInfoWatcher):  # type: ignore[misc]  # submitit's types are not read here
    """Asks about all jobs by one squeue, at submitit's pace. submitit's own asks sacct, which is not everywhere."""

    def update(self) -> None:
        from slurm_ft.slurm.client import SlurmClient, Unreachable

        self._num_calls += 1
        jobs = SlurmClient().my_jobs()
        self._last_status_check = time.time()
        if isinstance(jobs, Unreachable):
            return
        rows = [f"{job.array_id or job.job_id}|{job.state.state.name}|{job.nodelist}" for job in jobs]
        found = self.read_info("\n".join(["JobID|State|NodeList", *rows]))
        # Of a long list of tasks that wait squeue shows the beginning.
        waiting = {job.array_id.partition("_")[0] for job in jobs if "[" in job.array_id}
        self._info_dict.update(found)
        for job_id in self._registered - self._finished:
            gone = job_id not in found and job_id.partition("_")[0] not in waiting
            if gone or self.is_done(job_id, mode="cache"):
                self._finished.add(job_id)

    def is_done(self, job_id: str, mode: str = "standard") -> bool:
        return self.get_state(job_id, mode) in FINAL_STATES or job_id in self._finished


class SlurmFTJob(SlurmJob):  # type: ignore[misc]
    """A job that is a run. `run` gives its status, incidents and report."""

    watcher = Watcher(delay_s=60)

    @property
    def run(self) -> Run:
        from slurm_ft.api import Run

        return Run(run_folder(self.paths.folder, self.job_id), self.job_id)

    @property
    def state(self) -> str:
        """In Slurm's words: by what the run says, and by what Slurm says as long as it says nothing."""
        from slurm_ft.errors import SlurmFTError

        try:
            found = self.run.status()
        except SlurmFTError:
            return JobState(super().state)
        return JobState(self._word(found) or super().state, "" if found.started is None else found.state())

    def _word(self, found: Snapshot) -> str:
        """Slurm's word for what the run says; '' where Slurm has to be asked, since the job may come back."""
        if found.started is None:
            return ""
        if found.ended is None:
            return "RUNNING" if self._is_looked_after() else ""
        if not self.paths.result_pickle.exists():
            return ""
        return "FAILED" if found.ended else "COMPLETED"

    def _is_looked_after(self) -> bool:
        from slurm_ft.observe.liveness import AbandonedCheck

        paths = self.run.paths
        return paths.events.exists() and not AbandonedCheck(paths)()

    def done(self, force_check: bool = False) -> bool:
        if self._sub_jobs:
            return all(job.done(force_check) for job in self._sub_jobs)
        if self.paths.result_pickle.exists():
            return True
        if self._is_looked_after():
            return False
        return bool(self.watcher.is_done(self.job_id, mode="force" if force_check else "standard"))

    def _get_outcome_and_result(self) -> tuple[str, Any]:
        """The outcome that the batch step has handed in for a task without one is what submitit raises then."""
        outcome, result = super()._get_outcome_and_result()
        if outcome == "error" and NO_OUTCOME in result.partition("\n")[0]:
            raise UncompletedJobError(result)
        return outcome, result

    def _interrupt(self, timeout: bool = False) -> None:
        """Warn the job as Slurm would. Which of the two it is, submitit's handler tells by the time."""
        signal = f"--signal={SlurmJobEnvironment.USR_SIG}"
        subprocess.check_call(["scancel", "--batch", signal, self.job_id])
