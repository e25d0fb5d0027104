"""Presents the job array of a shared run (`--jobs`) as the run's one job.

Slurm describes only one of the tasks under the array's ID, so the views look at all tasks themselves.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from slurm_ft.core.state import RunState
from slurm_ft.errors import EXIT_USAGE, STOP_CODES
from slurm_ft.head.requeue import FINISHED
from slurm_ft.observe import joined_jobs
from slurm_ft.observe.joined_jobs import JoinedJobRow
from slurm_ft.slurm.states import JobPhase
from slurm_ft.slurm.views import QueuedJob

FINAL_CODES = frozenset({*FINISHED, *STOP_CODES, EXIT_USAGE})
"""The exit codes that end all jobs. After any other, the next job that starts resumes the run."""
NEXT_FIRST = (JobPhase.RUNNING, JobPhase.PENDING, JobPhase.ENDING, JobPhase.UNKNOWN, JobPhase.FINAL)


def array_of(job_id: str) -> str:
    return job_id.partition("_")[0]


def may_go_on(state: RunState) -> bool:
    """Returns whether the run is shared, and any of its jobs that is left will continue it."""
    return bool(state.array) and state.ended not in FINAL_CODES


def arrays_as_jobs(queue: Mapping[str, QueuedJob], rows: Sequence[JoinedJobRow]) -> dict[str, QueuedJob]:
    """Lets the task that will come to the run next stand for each array. Without such a task, the array is left out."""
    arrays = {array_of(name) for name in queue if "_" in name}
    jobs = {name: job for name, job in queue.items() if array_of(name) not in arrays}
    for array in arrays:
        if tasks := _coming_tasks(array, queue, rows):
            jobs[array] = replace(min(tasks, key=_turn), job_id=array)
    return jobs


def _turn(task: QueuedJob) -> tuple[int, bool, float]:
    return NEXT_FIRST.index(task.state.state.phase), task.expected_start is None, task.expected_start or 0.0


def _coming_tasks(array: str, queue: Mapping[str, QueuedJob], rows: Sequence[JoinedJobRow]) -> list[QueuedJob]:
    """Returns the tasks that have not been in the run since Slurm has last queued them."""
    stays = {(row.job_id, row.requeues) for row in rows if row.nodes}
    tasks = (job for name, job in queue.items() if name.startswith(f"{array}_"))
    new = (task for task in tasks if (task.job_id, task.requeues) not in stays)
    # A task that is COMPLETING before its first requeue will not start again.
    return [task for task in new if task.requeues or task.state.state.phase is not JobPhase.ENDING]


def with_tasks(
    rows: Sequence[JoinedJobRow], array: str, queue: Mapping[str, QueuedJob], has_head: bool
) -> tuple[JoinedJobRow, ...]:
    """Adds the tasks that are queued or starting. Without a head, only Slurm knows which jobs have ended."""
    if not has_head:
        rows = [_as_slurm_sees(row, queue.get(row.job_id)) for row in rows]
    coming = [task for task in _coming_tasks(array, queue, rows) if not task.state.state.final]
    coming.sort(key=lambda task: (len(task.job_id), task.job_id))
    return *rows, *map(_of_task, coming)


def _as_slurm_sees(row: JoinedJobRow, task: QueuedJob | None) -> JoinedJobRow:
    is_running = task is not None and task.state.state.running and task.requeues == row.requeues
    if is_running or row.state not in joined_jobs.IN_RUN:
        return row
    return replace(row, state=joined_jobs.LOST, reason="Slurm has ended it")


def _of_task(task: QueuedJob) -> JoinedJobRow:
    if task.state.state.running:
        reason = "it has its nodes, and has not joined yet"
        return JoinedJobRow(task.job_id, joined_jobs.STARTING, reason, requeues=task.requeues)
    return joined_jobs.of_queued(task)
