"""Queries Slurm about the job of a run."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable

from slurm_ft.head import requeue
from slurm_ft.head.requeue import links_after
from slurm_ft.launch.clusters import backend_of
from slurm_ft.observe import liveness, runs
from slurm_ft.observe.liveness import holder
from slurm_ft.observe.status import STALE_SECONDS, RunStatus
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import JobView, SlurmClient, Unknown, cluster_of
from slurm_ft.slurm.reasons import explain_pending


def job_of(paths: RunPaths, status: RunStatus) -> str:
    """Returns the run's Slurm job ID, or "" if it has none or it is unknown."""
    holder = liveness.holder(paths)
    job = status.job_id or (holder.job_id if holder else "") or runs.job_in_name(paths.root)
    job = job or next(iter(requeue.links(paths)), "")
    return job if backend_of(status.cluster).uses_slurm and not job.startswith("L") else ""


def describe_job(paths: RunPaths, status: RunStatus) -> str:
    """Returns the Slurm state and pending reason of the run's job as text, or "" if the run has no job."""
    job = job_of(paths, status)
    if not job:
        return ""
    response = SlurmClient(cluster=cluster_of(os.environ)).job(job)
    if isinstance(response, JobView):
        why = f" ({explain_pending(response.reason, job)})" if response.reason not in ("", "None") else ""
        return f"job {job}: {response.state.description}{why}"
    if isinstance(response, Unknown):
        return f"Slurm no longer lists job {job}"
    return f"Slurm did not respond to a query for job {job}: {response.reason}"


def running_job(paths: RunPaths, status: RunStatus) -> str:
    """Returns the ID to pass to scancel if Slurm reports that the run's job has not begun to end, or ""."""
    job = job_of(paths, status)
    response = SlurmClient(cluster=cluster_of(os.environ)).job(job) if job else None
    if not isinstance(response, JobView) or response.state.is_ending:
        return ""
    return response.array_id or job


def was_cancelled(paths: RunPaths, status: RunStatus) -> bool:
    """Returns whether Slurm reports the run's job as cancelled."""
    job = job_of(paths, status)
    response = SlurmClient(cluster=cluster_of(os.environ)).job(job) if job else None
    return isinstance(response, JobView) and response.state.cancelled


class JobWatch:
    """Callable that returns True once a Slurm job has ended. Detects jobs that die before their run records an exit
    code.

    Queries Slurm only while the run is not renewing its lease. Most jobs that fail do so immediately, so the poll
    interval restarts at MIN_INTERVAL on each change of the job's state and grows to MAX_INTERVAL. Changes of the
    pending reason are passed to `notify`. Failed queries are ignored.
    """

    MIN_INTERVAL = 2.0
    MAX_INTERVAL = 10.0

    def __init__(
        self,
        paths: RunPaths,
        job_id: str,
        notify: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
        cluster: str = "",
    ) -> None:
        self._slurm = SlurmClient(cluster=cluster)
        self._paths = paths
        self._job_id = job_id
        self._notify = notify
        self._clock = clock
        self._interval = self.MIN_INTERVAL
        self._state = ""
        self._ended = False
        self._restarts = 0
        self._nodes = ""
        self._next_query = clock() + self.MIN_INTERVAL
        self._last_reason = ""

    def __call__(self) -> bool:
        if not self._ended and self._clock() >= self._next_query:
            self._ended = not self._run_is_alive() and self._query()
            self._next_query = self._clock() + self._interval
        return self._ended

    def _run_is_alive(self) -> bool:
        """Returns whether the run is alive in this job or in a later job of its chain."""
        claim = holder(self._paths)
        if claim is None or claim.ended is not None:
            return False
        same_chain = claim.job_id == self._job_id or claim.job_id in links_after(self._paths, self._job_id)
        with contextlib.suppress(OSError):
            return same_chain and time.time() - (self._paths.lease / str(claim.epoch)).stat().st_mtime <= STALE_SECONDS
        return False

    def _report_requeue(self, view: JobView) -> None:
        """Reports that Slurm requeued the job before its run started, for example after a node failure."""
        claim = holder(self._paths)
        if view.restarts > self._restarts and (claim is None or claim.job_id != self._job_id):
            where = f" on {self._nodes}" if self._nodes else ""
            log = "".join(f"; log: {path}" for path in self._slurm.log_files(self._job_id)[-1:])
            self._notify(
                f"job {self._job_id} was requeued before its run started{where}, "
                f"probably after a node failure or a preemption{log}"
            )
        self._restarts = view.restarts
        self._nodes = view.nodelist

    def _query(self) -> bool:
        self._interval = min(1.25 * self._interval, self.MAX_INTERVAL)
        match self._slurm.job(self._job_id):
            case JobView(state=field, reason=reason) as view:
                self._report_requeue(view)
                if field.state.name != self._state:
                    self._state = field.state.name
                    self._interval = self.MIN_INTERVAL
                if field.state.pending and reason != self._last_reason:
                    self._last_reason = reason
                    self._notify(f"job {self._job_id} is pending: {explain_pending(reason, self._job_id)}")
                return field.state.final
            case Unknown():
                return True
        return False
