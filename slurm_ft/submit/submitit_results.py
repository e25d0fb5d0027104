"""Finishes a submitit job when its run ends: requeues it, or writes the task results that are missing.

After a time limit or preemption, the job is requeued if task 0 requests it. That follows submitit's `checkpoint`
protocol and its `max_num_timeout`. If slurm-ft has deferred the task's signal to store its state, and no time was left
for the request, the same rules decide whether the same call is requeued. A run that has lost nodes needs no request.

Unless the job is requeued, every task gets a result, so that no caller of `job.result()` waits forever.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import NamedTuple

from submitit.core.utils import JobPaths, cloudpickle_dump, temporary_save_path

from slurm_ft.core.events import Event, Kind, get_reason
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_FAILED, EXIT_TRY_AGAIN
from slurm_ft.head.requeue import requeue_or_end
from slurm_ft.launch.base import Session
from slurm_ft.observe.summary import exit_summary
from slurm_ft.run_folder.event_log import read
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import JobView, SlurmClient
from slurm_ft.submit.submitit_files import NO_OUTCOME, RequeueTerms, attempt_result, requeue_marker, terms_file
from slurm_ft.util import lookup
from slurm_ft.util.coherence import refreshed
from slurm_ft.util.files import read_json, write_json


class _Warning(NamedTuple):
    was_deferred: bool
    is_preemption: bool


def finish_submitit_job(paths: RunPaths, spec: RunSpec, folder: str, job_id: str, code: int) -> int:
    """Requeues the job or writes its missing results, and returns its exit code. Also runs after a failover."""
    summary = "\n".join(exit_summary(paths, code))
    if summary:
        print(summary, file=sys.stderr, flush=True)
    if code == EXIT_TRY_AGAIN and not lookup.exists(paths.again):  # a replacement head may have requeued the job
        code = _requeue_or_end(paths, spec, JobPaths(folder, job_id=job_id, task_id=0))
    if code == EXIT_TRY_AGAIN:
        return code
    is_ended_by_slurm = code > 128 and _is_job_ending(job_id)
    if not is_ended_by_slurm:
        write_missing_results(folder, job_id, spec, summary)
    return code


def _requeue_or_end(paths: RunPaths, spec: RunSpec, first_task: JobPaths) -> int:
    """Requeues the job, unless task 0 was warned and submitit's rules do not allow it. Returns the job's exit code."""
    marker = requeue_marker(attempt_result(first_task.result_pickle))
    requested = lookup.exists(marker)
    if requested:
        marker.unlink()
    elif warning := _warning(read(paths.events)):
        requested = warning.was_deferred and _claim_same_call(paths, first_task, warning.is_preemption)
        if not requested:
            return EXIT_FAILED
    # submitit limits requested requeues itself. Do not require progress: its functions report no training steps.
    session = Session.read(paths)
    plan = requeue_or_end(paths, session, EXIT_TRY_AGAIN, True, idle=requested, limit=spec.policy.max_requeues)
    print(f"slurm-ft: {plan.message}", flush=True)
    return EXIT_TRY_AGAIN if plan.next else EXIT_FAILED


def _claim_same_call(paths: RunPaths, first_task: JobPaths, is_preemption: bool) -> bool:
    """Returns whether the call may run again, and counts a time limit against its `max_num_timeout`."""
    file = terms_file(paths.root, first_task.submitted_pickle)
    if not lookup.exists(refreshed(file)):
        return False
    terms = RequeueTerms(**read_json(file))
    if is_preemption:
        return True
    if not terms.has_checkpoint or terms.timeouts_left < 1:
        why = "it has used up max_num_timeout" if terms.has_checkpoint else "its function has no `checkpoint` method"
        print(f"slurm-ft: the job is not requeued, because {why}", flush=True)
        return False
    write_json(file, asdict(replace(terms, timeouts_left=terms.timeouts_left - 1)))
    return True


def _is_job_ending(job_id: str) -> bool:
    """Returns whether Slurm is already cancelling or requeueing the job."""
    view = SlurmClient().job(job_id)
    is_running = isinstance(view, JobView) and view.state.state.running
    return not is_running


def _warning(events: Iterator[Event]) -> _Warning | None:
    """Returns how task 0 was asked to save for the time limit or a preemption of the last session, if it was."""
    reason: Reason | None = None
    is_warned = False
    was_deferred = False
    for event in events:
        if event.kind is Kind.RUN_STARTED:
            reason = None
            is_warned = False
            was_deferred = False
        elif event.kind is Kind.STOP_REQUESTED and reason is not Reason.PREEMPTED:  # its SIGTERM may follow
            reason = get_reason(event.data)
        elif event.kind is Kind.SAVE_ASKED and event.replica == 0:
            is_warned = reason not in (None, Reason.NODES_LOST)
            if event.data.get("index", 0) == 0:
                was_deferred = 0 in event.data.get("deferred", ())
    return _Warning(was_deferred, reason is Reason.PREEMPTED) if is_warned else None


def write_missing_results(folder: str | Path, job_id: str, spec: RunSpec, summary: str) -> None:
    """Gives each task without a result the outcome of its last attempt, or else an error with `summary`."""
    why = summary or "it has exited instead of returning, as with sys.exit(0), or its peers have finished without it"
    for task in range(spec.replicas * spec.replica.ranks):
        write_missing_result(folder, job_id, task, why)


def write_missing_result(folder: str | Path, job_id: str, task: int, why: str) -> None:
    final = JobPaths(folder, job_id=job_id, task_id=task).result_pickle
    if lookup.exists(final):
        return
    last = attempt_result(final)
    if lookup.exists(last):
        os.replace(last, final)
        return
    with temporary_save_path(final) as path:
        cloudpickle_dump(("error", f"Job {job_id} (task: {task}) {NO_OUTCOME}\n{why}"), path)
