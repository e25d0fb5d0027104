"""The batch step of a submitit job: `python -m slurm_ft.submitit_plugin.batch FOLDER SPEC [BY_NODE]`.

Looks after the run as `slurm-ft run` does. At the end it hands in, for each task without a result, the outcome of
its last attempt or the run's last words, so that nobody waits for a result that will not come.

A job that has to end for its time limit or a preemption is put back into the queue when task 0 says so: that is
submitit's checkpoint, and its bound of time-outs. So is one that could not go on without a host that is gone, as Slurm
does with jobs that have no `--no-kill`.

An ordinary program trains on all nodes together: the run has one replica, and all ranks start again when one fails.
One that trains with torchft has a replica on each node, and they are repaired one by one. Which of the two a function
is shows when it joins a Lighthouse, so without a parameter that tells, a job of several nodes begins as the first kind
and may begin anew as the second.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from pathlib import Path

from submitit.core.utils import JobPaths, cloudpickle_dump, temporary_save_path

from slurm_ft.controller.requeue import requeue_or_end
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import State
from slurm_ft.core.transitions import fold
from slurm_ft.errors import EXIT_DONE, EXIT_FAILED, EXIT_TRY_AGAIN
from slurm_ft.event_log import read
from slurm_ft.launch.base import Session
from slurm_ft.observe.summary import exit_summary
from slurm_ft.paths import RunPaths
from slurm_ft.slurm.client import JobView, SlurmClient
from slurm_ft.submit.submitit_files import NO_OUTCOME, attempt_result, requeue_marker


def finish_submitit_job(paths: RunPaths, spec: RunSpec, folder: str, job_id: str, code: int) -> int:
    """Put the job back into the queue, or hand in what its tasks have not; gives the job's exit code. A head that has
    taken over calls it too."""
    words = "\n".join(exit_summary(paths, code))
    if words:
        print(words, file=sys.stderr, flush=True)
    if code == EXIT_TRY_AGAIN or _failed_on_lost_host(paths, code):
        code = _requeue_or_end(paths, attempt_result(JobPaths(folder, job_id=job_id, task_id=0).result_pickle), code)
    if code != EXIT_TRY_AGAIN and not (code > 128 and _is_job_ending(job_id)):
        write_missing_results(folder, job_id, spec, words)
    return code


def _failed_on_lost_host(paths: RunPaths, code: int) -> bool:
    """Has the run failed because hosts are gone, and not its program?"""
    failed = code not in (EXIT_DONE, EXIT_TRY_AGAIN) and code < 128
    return failed and any(r.suspects for r in fold(read(paths.events)).replicas if r.state is not State.DONE)


def _requeue_or_end(paths: RunPaths, outcome: Path, code: int) -> int:
    """Put the job back into the queue, unless task 0 was warned and did not ask for that: then the run has failed."""
    again = requeue_marker(outcome).exists()
    if again:
        requeue_marker(outcome).unlink()
    elif code == EXIT_TRY_AGAIN and _was_warned(read(paths.events)):
        return EXIT_FAILED
    # submitit itself bounds how often a job comes back that asks for it; its functions report no steps.
    done = requeue_or_end(paths, Session.read(paths), EXIT_TRY_AGAIN, True, idle=again)
    print(f"slurm-ft: {done.message}", flush=True)
    return EXIT_TRY_AGAIN if done.next else EXIT_FAILED


def _is_job_ending(job_id: str) -> bool:
    """Does Slurm end the job? Then its state says that it was cancelled, or Slurm puts it back into the queue."""
    view = SlurmClient().job(job_id)
    return not (isinstance(view, JobView) and view.state.state.running)


def _was_warned(events: Iterator[Event]) -> bool:
    """Did task 0 run when the last session was to end?"""
    warned = stopping = False
    for event in events:
        if event.kind is Kind.STOP_REQUESTED:
            warned, stopping = False, True
        elif event.kind is Kind.SAVE_ASKED and event.replica == 0:
            warned = stopping
    return warned


def write_missing_results(folder: str | Path, job_id: str, spec: RunSpec, words: str) -> None:
    """Give every task that has none a result: that of its last attempt, else an error with these words."""
    for task in range(spec.replicas * spec.replica.ranks):
        final = JobPaths(folder, job_id=job_id, task_id=task).result_pickle
        if final.exists():
            continue
        last = attempt_result(final)
        if last.exists():
            os.replace(last, final)
            continue
        text = f"Job {job_id} (task: {task}) {NO_OUTCOME}\n{words or 'its peers finished the training without it'}"
        with temporary_save_path(final) as path:
            cloudpickle_dump(("error", text), path)
