"""Part of a split module."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable

from slurm_ft.controller import requeue
from slurm_ft.controller.requeue import links_after
from slurm_ft.observe import liveness, runs
from slurm_ft.observe.liveness import holder
from slurm_ft.observe.status import STALE_SECONDS, Snapshot
from slurm_ft.paths import RunPaths
from slurm_ft.slurm.client import JobView, SlurmClient, Unknown, cluster_of
from slurm_ft.slurm.reasons import explain_pending


def job_of(paths: RunPaths, snapshot: Snapshot) -> str:
    """The Slurm job of a run, or '' where it has none or it is not known."""
    holder = liveness.holder(paths)
    job = snapshot.job_id or (holder.job_id if holder else "") or runs.job_in_name(paths.root)
    job = job or next(iter(requeue.links(paths)), "")
    return "" if snapshot.cluster in ("local", "kubernetes") or job.startswith("L") else job


def describe_job(paths: RunPaths, snapshot: Snapshot) -> str:
    """What Slurm says of the job of a run that has not started; '' where there is no job to ask about."""
    job = job_of(paths, snapshot)
    if not job:
        return ""
    answer = SlurmClient(cluster=cluster_of(os.environ)).job(job)
    if isinstance(answer, JobView):
        why = f" ({explain_pending(answer.reason, job)})" if answer.reason not in ("", "None") else ""
        return f"its job {job}: {answer.state.description}{why}"
    if isinstance(answer, Unknown):
        return f"Slurm does not know its job {job} any more"
    return f"Slurm gave no answer about its job {job}: {answer.reason}"


class JobWatch:
    """Callable for the live view's `until`: has the job left Slurm without the run's last word?

    Slurm is asked only while this job's run gives no news. Most jobs that fail do so at once, so the interval starts at
    FIRST_ASK seconds with each change of the job's state and grows to ASK_INTERVAL. Why a job waits is printed when it
    changes. A query that Slurm does not answer changes nothing.
    """

    FIRST_ASK = 2.0
    ASK_INTERVAL = 10.0

    def __init__(
        self,
        paths: RunPaths,
        job_id: str,
        say: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
        cluster: str = "",
    ) -> None:
        self._slurm = SlurmClient(cluster=cluster)
        self._paths, self._job_id, self._say, self._clock = paths, job_id, say, clock
        self._interval, self._state, self._over = self.FIRST_ASK, "", False
        self._restarts, self._nodes = 0, ""
        self._ask_at = clock() + self.FIRST_ASK
        self._said = ""

    def __call__(self) -> bool:
        if not self._over and self._clock() >= self._ask_at:
            self._over = not self._has_news() and self._ask()
            self._ask_at = self._clock() + self._interval
        return self._over

    def _has_news(self) -> bool:
        """Whether the run is alive in this job, or in a later job of its chain."""
        claim = holder(self._paths)
        if claim is None or claim.ended is not None:
            return False
        ours = claim.job_id == self._job_id or claim.job_id in links_after(self._paths, self._job_id)
        with contextlib.suppress(OSError):
            return ours and time.time() - (self._paths.lease / str(claim.epoch)).stat().st_mtime <= STALE_SECONDS
        return False

    def _report_requeue(self, view: JobView) -> None:
        """A job that loses its node before its run starts does not end: Slurm puts it back into the queue."""
        claim = holder(self._paths)
        if view.restarts > self._restarts and (claim is None or claim.job_id != self._job_id):
            where = f" on {self._nodes}" if self._nodes else ""
            log = "".join(f"; log: {path}" for path in self._slurm.log_files(self._job_id)[-1:])
            self._say(
                f"job {self._job_id} was requeued before its run started{where}, "
                f"as after a node failure or a preemption{log}"
            )
        self._restarts, self._nodes = view.restarts, view.nodelist

    def _ask(self) -> bool:
        self._interval = min(1.25 * self._interval, self.ASK_INTERVAL)
        match self._slurm.job(self._job_id):
            case JobView(state=field, reason=reason) as view:
                self._report_requeue(view)
                if field.state.name != self._state:
                    self._state, self._interval = field.state.name, self.FIRST_ASK
                if field.state.pending and reason != self._said:
                    self._said = reason
                    self._say(f"job {self._job_id} waits: {explain_pending(reason, self._job_id)}")
                return field.state.final
            case Unknown():
                return True
        return False
