"""Queries Slurm about the job of a run.

The views know of a requeued job, the jobs of a chain, and scripts submitted with `slurm-ft submit`. A new job from
plain sbatch, or an array task with a run of its own, appears only when it starts the run. Until then, a command that is
given its ID says why the job waits, and exits with code 2.

Slurm forgets a job some minutes after its end. The run folder then still tells that the job was to continue the run.

The dashboard repeats its query every 30 s, and `top` and the metrics every minute. If Slurm is absent or takes over
5 s, a view shows how the last job ended.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from slurm_ft.errors import EXIT_DONE, RunFailed, RunFolderError
from slurm_ft.head import requeue
from slurm_ft.head.requeue import links_after
from slurm_ft.launch.clusters import backend_of
from slurm_ft.observe import joined_jobs, liveness, runs, shared_runs, text
from slurm_ft.observe.joined_jobs import JoinedJobRow
from slurm_ft.observe.ledger import Ledger, ledger_of
from slurm_ft.observe.liveness import holder
from slurm_ft.observe.runs import QUERY_TIMEOUT
from slurm_ft.observe.status import STALE_SECONDS, MissedJob, RunStatus, with_jobs
from slurm_ft.run_folder.lease import renewed_at
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.postmortem import tail
from slurm_ft.slurm.client import JobView, SlurmClient, Unknown, cluster_of
from slurm_ft.slurm.reasons import explain_pending
from slurm_ft.slurm.views import QueuedJob, Unreachable
from slurm_ft.util.files import read_json

QUERY_INTERVAL = 60.0
"""Seconds between the Slurm queries of a view that stays open."""


def job_of(paths: RunPaths, status: RunStatus) -> str:
    """Returns the run's Slurm job ID, or "" if it has none or it is unknown."""
    job = _latest_job(paths, status)
    is_slurm_job = backend_of(status.cluster).uses_slurm and not job.startswith("L")
    return job if is_slurm_job else ""


def _latest_job(paths: RunPaths, status: RunStatus) -> str:
    """Returns the job ID from the best source that has one. Like `RunStatus.job_id`, it is empty if unknown."""
    if status.job_id:
        return status.job_id
    claim = liveness.holder(paths)
    if claim and claim.job_id:
        return shared_runs.array_of(claim.job_id) if status.is_shared else claim.job_id
    if submitted := str(_submission(paths).get("job_id", "")):
        return submitted
    if in_name := runs.job_in_name(paths.root):
        return in_name
    chain = requeue.links(paths)
    return chain[0] if chain else ""


def _submission(paths: RunPaths) -> dict[str, Any]:
    return _record(paths.submitted)


def _record(path: Path) -> dict[str, Any]:
    with contextlib.suppress(RunFolderError):
        return read_json(path)
    return {}


def submitted_jobs(paths: RunPaths) -> list[str]:
    """Returns the jobs of the last submission, after those that were still in the queue at that time."""
    record = _submission(paths)
    jobs = [*record.get("earlier", ()), record.get("job_id"), *requeue.links(paths)]
    return [str(job) for job in dict.fromkeys(jobs) if job]


def array_id_of(paths: RunPaths, job: str) -> str:
    """Returns the ID to show or to cancel.

    Array tasks need the form `100_1`, because the plain job ID may mean the whole array.
    """
    with contextlib.suppress(RunFolderError):
        session = read_json(paths.session)
        if session.get("job_id") == job and session.get("task"):
            return str(session["task"])
    return job


def array_warning(run: str | None, paths: RunPaths) -> str | None:
    """Returns a warning if the RUN argument is an array's ID. One of the tasks has that as its own job ID."""
    if not run:
        return None
    task = array_id_of(paths, run)
    if not task.startswith(f"{run}_"):
        return None
    return (
        f"job {run} is an array, and this command covers only the run of its task {task}. "
        f"Name other tasks in that form; `squeue --jobs={run}` lists those that remain"
    )


def possible_jobs(paths: RunPaths, status: RunStatus) -> list[str]:
    """Returns the jobs that may continue the run: its latest and the submitted ones, in their likely order."""
    latest = job_of(paths, status)
    jobs = [latest, *submitted_jobs(paths)] if status.started else [*submitted_jobs(paths), latest]
    array = array_id_of(paths, latest).partition("_")[0]  # its other tasks may have runs of their own
    over = {array, *(job.job_id for job in status.jobs)} - {latest}
    if status.ended in requeue.FINISHED:  # only a new submission starts it again
        over |= {latest, *links_after(paths, latest)}
    if status.is_shared and status.ended in shared_runs.FINAL_CODES:
        over.add(latest)
    return [job for job in dict.fromkeys(jobs) if job and job not in over]


def other_jobs(paths: RunPaths, status: RunStatus, job: str, cluster: str = "") -> tuple[str, ...]:
    """Returns the run's queued jobs besides `job` and its chain, last first, because one may wait for another."""
    jobs = [each for each in possible_jobs(paths, status) if each not in (job, *links_after(paths, job))]
    queue = _query_queue(SlurmClient(cluster=cluster or cluster_of(os.environ)), jobs, status.is_shared)
    if isinstance(queue, Unreachable):
        return ()
    queue = _jobs_of(status, queue)
    listed = [queue[each] for each in reversed(jobs) if each in queue]
    return tuple(array_id_of(paths, each.job_id) for each in listed if _is_yet_to_run(each, status))


def _query_queue(client: SlurmClient, jobs: Sequence[str], lists_tasks: bool) -> dict[str, QueuedJob] | Unreachable:
    return client.queue(jobs, "--array") if lists_tasks else client.queue(jobs)


def _jobs_of(status: RunStatus, queue: dict[str, QueuedJob]) -> dict[str, QueuedJob]:
    return shared_runs.arrays_as_jobs(queue, status.joined_jobs) if status.is_shared else queue


def with_queues(statuses: Sequence[tuple[RunPaths, RunStatus]], now: float, cluster: str = "") -> list[RunStatus]:
    """Adds each run's queued and missed job. Queries Slurm at most once, and only about runs that are not running."""
    candidates = [possible_jobs(paths, status) if _is_idle(paths, status, now) else [] for paths, status in statuses]
    cluster = cluster or cluster_of(os.environ)
    client = SlurmClient(cluster=cluster, timeout=QUERY_TIMEOUT)
    has_shared_run = any(status.is_shared for _, status in statuses)
    response = _query_queue(client, [job for jobs in candidates for job in jobs], has_shared_run)
    results = []
    for (paths, status), jobs in zip(statuses, candidates, strict=True):
        if isinstance(response, Unreachable):
            results.append(replace(status, queue_error=response.reason) if jobs else status)
            continue
        queue = _jobs_of(status, response)
        listed = [queue[job] for job in jobs if job in queue]
        is_awaited = bool(jobs) and status.started is None and _was_submitted_to(paths, cluster)
        never_ran = is_awaited and all(job.state.state.final for job in listed)
        missed = _missed_job(paths, status, queue, cluster) if jobs else None
        results.append(replace(status, queued=_next_job(listed, status), never_ran=never_ran, missed=missed))
    return results


def _missed_job(paths: RunPaths, status: RunStatus, queue: Mapping[str, QueuedJob], cluster: str) -> MissedJob | None:
    """Returns the last job that was to continue the run, and has ended without starting it."""
    latest = job_of(paths, status)
    is_unfinished = status.started is not None and status.ended != EXIT_DONE
    is_on_other_cluster = bool(_submission(paths)) and not _was_submitted_to(paths, cluster)
    if not latest or not is_unfinished or is_on_other_cluster:
        return None
    for job in reversed(possible_jobs(paths, status)):
        listed = queue.get(job)
        if listed is not None and not listed.state.state.final:
            continue
        has_missed = _was_requeued(paths, status, listed) if job == latest else _is_later(job, latest)
        if has_missed and not _has_skipped(paths, job):
            return MissedJob(job, listed.state.state if listed else None, was_requeued=job == latest)
    return None


def _was_requeued(paths: RunPaths, status: RunStatus, job: QueuedJob | None) -> bool:
    """Returns whether the run's latest job was requeued after it had started the run. `job` is None if unlisted."""
    if status.is_shared:  # `job` has not been in the run since it was last queued
        return job is not None and job.requeues > 0
    if job is None:  # a head deletes this record when it starts the run
        return _record(paths.again).get("job_id") == status.job_id
    if job.requeues and not status.jobs:  # `list` has not read them
        status = with_jobs(status, ledger_of(paths))
    knows_requeues = bool(status.jobs) and not status.is_mesh  # a mesh does not record their number
    return knows_requeues and job.requeues > status.jobs[-1].requeues


def _is_later(job: str, latest: str) -> bool:
    """Returns whether `job` was submitted after `latest`. An earlier job may have failed long before the run began."""
    return job.isdecimal() and latest.isdecimal() and int(job) > int(latest)


def _has_skipped(paths: RunPaths, job: str) -> bool:
    """Returns whether the job's script has several runs, and has passed over this one because it had ended."""
    return _record(paths.skipped).get("job_id") == job


def _was_submitted_to(paths: RunPaths, cluster: str) -> bool:
    record = _submission(paths)
    return bool(record) and record.get("cluster", "") in ("", cluster)


def with_queue(paths: RunPaths, status: RunStatus, now: float, cluster: str = "") -> RunStatus:
    """Like `with_queues`, for one run, and also adds the jobs that wait to join it. `status` must have its jobs."""
    status = with_queues([(paths, status)], now, cluster)[0]
    if status.queue_error:
        return status
    if status.is_shared:
        return _with_tasks(paths, status, now, cluster)
    return replace(status, joined_jobs=with_queued_joins(status.joined_jobs, cluster))


def _with_tasks(paths: RunPaths, status: RunStatus, now: float, cluster: str) -> RunStatus:
    """Adds the tasks that are yet to join a shared run."""
    if status.ended in shared_runs.FINAL_CODES and not status.queued:
        return status
    array = status.queued.job_id if status.queued else job_of(paths, status)
    tasks = SlurmClient(cluster=cluster or cluster_of(os.environ), timeout=QUERY_TIMEOUT).array_tasks(array)
    if isinstance(tasks, Unreachable):
        return status
    is_idle = _is_idle(paths, status, now)
    rows = shared_runs.with_tasks(status.joined_jobs, array, tasks, has_head=not is_idle)
    is_deserted = is_idle and status.started is not None and not tasks and not status.queued
    return replace(status, joined_jobs=rows, is_deserted=is_deserted)


def with_queued_joins(rows: Sequence[JoinedJobRow], cluster: str = "") -> tuple[JoinedJobRow, ...]:
    """Adds the jobs that wait to join the run. Queries Slurm only if there may be any."""
    client = SlurmClient(cluster=cluster or cluster_of(os.environ), timeout=QUERY_TIMEOUT)
    queue = client.queue(joined_jobs.may_be_queued(rows))
    return tuple(rows) if isinstance(queue, Unreachable) else joined_jobs.with_queued(rows, queue)


def whole_run(paths: RunPaths, status: RunStatus, ledger: Ledger, cluster: str = "") -> RunStatus:
    """Adds the run's earlier jobs, and the one that it waits for."""
    return with_queue(paths, with_jobs(status, ledger), time.time(), cluster)


def _is_idle(paths: RunPaths, status: RunStatus, now: float) -> bool:
    return status.ended is not None or liveness.is_alive(paths, status, now) is False


def _next_job(jobs: list[QueuedJob], status: RunStatus) -> QueuedJob | None:
    for job in jobs:
        if _is_yet_to_run(job, status):
            return job
        if status.ended is None and job.state.state.running:  # the run is only silent, as in a suspended job
            break
    return None


def _is_yet_to_run(job: QueuedJob, status: RunStatus) -> bool:
    if status.started is None or job.job_id != status.job_id:
        return not job.state.is_ending
    if status.is_shared:  # `job` stands for a task that has not been in the run since it was last queued
        return not job.state.state.final
    # A requeued job is COMPLETING at first, and an unrelated job may have got its ID, so the state is not enough.
    requeues = status.jobs[-1].requeues if status.jobs else 0
    return job.requeues > requeues and not job.state.state.final


def describe_job(paths: RunPaths, status: RunStatus) -> str | None:
    """Returns what has become of the job of a run that has neither started nor is queued. Otherwise returns None."""
    is_explained = status.started is not None or status.queued or status.queue_error
    job = job_of(paths, status)
    if is_explained or not job:
        return None
    response = SlurmClient(cluster=cluster_of(os.environ), timeout=QUERY_TIMEOUT).job(job)
    if isinstance(response, JobView):
        why = f" ({explain_pending(response.reason, job)})" if response.reason not in ("", "None") else ""
        return f"job {job}: {response.state.description}{why}"
    if isinstance(response, Unknown):
        return f"Slurm no longer lists job {job}"
    return f"Slurm did not respond to a query for job {job}: {response.reason}"


def _query_job(job: str) -> JobView | None:
    """Returns Slurm's view of a job, or None if `job` is empty or Slurm does not describe it."""
    if not job:
        return None
    response = SlurmClient(cluster=cluster_of(os.environ)).job(job)
    return response if isinstance(response, JobView) else None


def running_job(paths: RunPaths, status: RunStatus) -> str | None:
    """Returns the ID to pass to scancel if Slurm reports that the run's job has not begun to end."""
    job = job_of(paths, status)
    view = _query_job(job)
    if view is None or view.state.is_ending:
        return None
    return view.array_id or job


def was_cancelled(paths: RunPaths, status: RunStatus) -> bool:
    """Returns whether Slurm reports the run's job as cancelled."""
    view = _query_job(job_of(paths, status))
    return view is not None and view.state.cancelled


def diagnose(paths: RunPaths, job_id: str, since: int, slurm: SlurmClient | None) -> RunFailed:
    """Returns the error to show. The job's events begin at byte `since`; `slurm` is None for a local run."""
    started = liveness.session_start(paths, since) is not None
    if slurm is None:
        cause = "its head process was killed or has crashed"
        logs = [paths.head_log, paths.controller_log]
    else:
        cause = _cause(slurm, job_id)
        logs = slurm.log_files(job_id)
    what = "ended before its run finished" if started else "ended before its run started"
    lines = [f"job {job_id} {what}: {cause}"]
    lines += [line for log in logs for line in _excerpt(log)]
    if started:
        hint = f"see `slurm-ft explain {paths.root}`; submit again with --run-dir {paths.root} to resume"
    else:
        hint = "" if logs else f"the job's log is its --output file, or .submitit/{job_id}_0_log.err in the runs folder"
    return RunFailed("\n".join(lines), hint)


def _cause(slurm: SlurmClient, job_id: str) -> str:
    view = slurm.job(job_id)
    if isinstance(view, JobView):
        state = f"{view.state.state.name} on {view.nodelist}" if view.nodelist else view.state.state.name
        return f"{state} ({view.end_reason})" if view.end_reason else state
    why = "no longer lists it" if isinstance(view, Unknown) else f"did not respond ({view.reason})"
    return f"Slurm {why}; `sacct -j {job_id}` shows its state"


def _excerpt(log: Path) -> list[str]:
    if lines := tail(log).splitlines():
        return [f"log: {log}", *(f"    {text.clean(line)}" for line in lines)]
    return [f"log: {log} ({'empty' if os.path.exists(log) else 'not created, or not visible from this node'})"]


class JobWatch:
    """A callable that returns True once a Slurm job has ended, even if its run has recorded no exit code.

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
            if not self._run_is_alive():
                self._ended = self._query()
            self._next_query = self._clock() + self._interval
        return self._ended

    def _run_is_alive(self) -> bool:
        """Returns whether the run is alive in this job, in one of its tasks, or in a later job of its chain."""
        claim = holder(self._paths)
        if claim is None or claim.ended is not None:
            return False
        is_own = self._job_id in (claim.job_id, shared_runs.array_of(claim.job_id))
        same_chain = is_own or claim.job_id in links_after(self._paths, self._job_id)
        with contextlib.suppress(OSError):
            return same_chain and time.time() - renewed_at(self._paths.lease, claim.epoch) <= STALE_SECONDS
        return False

    def _report_requeue(self, view: JobView) -> None:
        """Reports that Slurm requeued the job before its run started, for example after a node failure."""
        claim = holder(self._paths)
        has_started = claim is not None and claim.job_id == self._job_id
        if view.restarts > self._restarts and not has_started:
            where = f" on {self._nodes}" if self._nodes else ""
            log = "".join(f"; log: {path}" for path in self._slurm.log_files(self._job_id)[-1:])
            self._notify(
                f"job {self._job_id} was requeued before its run started{where}, "
                f"probably after a node failure or a preemption{log}"
            )
        self._restarts = view.restarts
        self._nodes = view.nodelist

    def _query(self) -> bool:
        """Asks Slurm for the job's state, and reports any news. Returns whether the job has ended."""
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
