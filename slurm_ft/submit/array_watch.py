"""Tells a command that follows a shared run (`--jobs`) when none of its jobs is left."""

from __future__ import annotations

from slurm_ft.observe.jobs import JobWatch
from slurm_ft.slurm.client import Unreachable
from slurm_ft.slurm.reasons import explain_pending


class ArrayWatch(JobWatch):
    """Waits for all tasks of an array. Slurm describes only one of them under the array's ID."""

    def _query(self) -> bool:
        self._interval = min(1.25 * self._interval, self.MAX_INTERVAL)
        tasks = self._slurm.array_tasks(self._job_id)
        if isinstance(tasks, Unreachable):
            return False
        remaining = list(tasks.values())
        is_waiting = bool(remaining) and all(job.state.state.pending for job in remaining)
        if is_waiting and remaining[0].reason != self._last_reason:
            self._last_reason = remaining[0].reason
            self._notify(f"job {self._job_id} is pending: {explain_pending(self._last_reason, self._job_id)}")
        return not remaining
