"""Ends one job of a shared run: requeues it, or ends the whole job array with the run.

Slurm never satisfies `afterok` on an array of which a task has been cancelled. So the job that ends the run makes the
dependent jobs wait for itself alone. If Slurm is ending that job, or it dies first, another takes its place.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from functools import partial

from slurm_ft.core.job_state import LeaveCause
from slurm_ft.errors import EXIT_DONE, EXIT_TRY_AGAIN, SlurmFTError
from slurm_ft.head import dependents
from slurm_ft.head.head import print_status
from slurm_ft.head.requeue import RequeueFailed, RetryBudget, requeue_job
from slurm_ft.head.session_ending import summarize_last_session
from slurm_ft.join.seat import Claimant
from slurm_ft.join.service import Outcome
from slurm_ft.observe.shared_runs import FINAL_CODES
from slurm_ft.observe.summary import exit_summary
from slurm_ft.run_folder import event_log, linked_files
from slurm_ft.slurm.client import JobView, SlurmClient, Unreachable
from slurm_ft.slurm.views import Preemption
from slurm_ft.submit.batch_step import cancel_job_if_stopped
from slurm_ft.submit.takeover import release_dependents
from slurm_ft.util.files import read_number
from slurm_ft.util.storage import retry

EXIT_CANCELLED = 128 + signal.SIGTERM
CANCEL_WAIT = 10.0
"""Seconds for which a job waits to be cancelled by the one that has ended the run."""
MIN_VAIN_STAYS = 3


def follow_end(claimant: Claimant, code: int) -> int:
    """Ends a job after another has ended the run with `code`. Returns the job's exit code."""
    print_status(f"another job has ended the run, with exit code {code}")
    time.sleep(CANCEL_WAIT)
    with contextlib.suppress(OSError):
        if code == EXIT_DONE and _claim_success(claimant):
            _end_array(claimant, code, has_script=True)
            return code
    cancel_job_if_stopped(EXIT_CANCELLED, os.environ)
    return code or EXIT_CANCELLED


def after_run(claimant: Claimant, outcome: Outcome, code: int, has_script: bool = True) -> int:
    """Ends the job whose head has ended the session with `code`. Returns the job's exit code."""
    with contextlib.suppress(OSError):  # then no other job can claim it either
        if code == EXIT_DONE and not _claim_success(claimant):
            print_status("the training has finished, and another job of the run will exit with 0")
            return EXIT_CANCELLED
    if code in FINAL_CODES:
        _end_array(claimant, code, has_script)
    for line in exit_summary(claimant.paths, code):
        print(line, file=sys.stderr)
    if code == EXIT_TRY_AGAIN:
        return after_stay(claimant, outcome)
    cancel_job_if_stopped(code, os.environ)
    return code


def _claim_success(claimant: Claimant) -> bool:
    """Returns whether this is the one job that exits with 0. One that Slurm is ending could not. Raises OSError."""
    task = claimant.location.job_id
    view = RetryBudget().call(partial(SlurmClient().job, task))
    if isinstance(view, JobView) and (view.state.is_ending or _is_preempted(task)):
        return False
    mark = claimant.paths.success_mark(claimant.array)
    try:
        with mark.open("x") as file:
            file.write(task)
    except FileExistsError:
        return mark.read_text() == task  # it was requeued during the later lines of its script
    return True


def _is_preempted(task: str) -> bool:
    return isinstance(SlurmClient().preemption(task), Preemption)


def _end_array(claimant: Claimant, code: int, has_script: bool) -> None:
    """Cancels the other tasks. The query for them comes first, because only that waits for an unreachable Slurm."""
    client = SlurmClient()
    retries = RetryBudget()
    tasks = retries.call(partial(client.array_tasks, claimant.array))
    if code == EXIT_DONE:
        dependents.redirect([claimant.array], claimant.location.job_id, client)
    if code == EXIT_DONE and not has_script:
        release_dependents(claimant.location.job_id, print_status)
    if isinstance(tasks, Unreachable):
        print_status(f"the run's other jobs cannot be cancelled, and will end as soon as they start: {tasks.reason}")
        return
    others = [task for task in tasks.values() if task.job_id != claimant.location.job_id]
    for task in sorted(others, key=lambda task: not task.state.state.pending):  # or they take the others' nodes
        with contextlib.suppress(SlurmFTError):
            retries.call(partial(client.cancel, task.job_id))


def after_stay(claimant: Claimant, outcome: Outcome) -> int:
    """Requeues a job that has left a run which goes on, unless that is of no use. Returns the job's exit code."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # the requeue sends it, also to Slurm's commands
    if outcome.refusal is not None:
        print_status(f"hint: {outcome.refusal.hint}")
    if outcome.cause is LeaveCause.REQUESTED:
        cancel_job_if_stopped(EXIT_CANCELLED, os.environ)
        return EXIT_CANCELLED
    try:
        why_not = _why_not_requeue(claimant, outcome) or _requeue(claimant, outcome)
    except (OSError, RequeueFailed, SlurmFTError) as error:
        why_not = str(error)
    print_status(f"this job is not requeued: {why_not}" if why_not else "this job is requeued, and will train again")
    return EXIT_TRY_AGAIN


def _why_not_requeue(claimant: Claimant, outcome: Outcome) -> str | None:
    policy = claimant.spec.policy
    restarts = int(os.environ.get("SLURM_RESTART_COUNT") or 0)
    if not policy.requeue:
        return "the run has --no-requeue"
    if 0 <= policy.max_requeues <= restarts:
        return f"it has reached its limit, --max-requeues={policy.max_requeues}"
    if outcome.cause is LeaveCause.PREEMPTED or _is_preempted(claimant.location.job_id):
        return None  # that is not the run's fault, however early it comes
    # Jobs that are given the same node get into the run one at a time.
    limit = max(MIN_VAIN_STAYS, policy.jobs)
    if _count_vain_stays(claimant, outcome) >= limit:
        return f"it has started {limit} times in a row without training"
    if outcome.run_code is not None:
        ending = retry(lambda: summarize_last_session(event_log.read(claimant.paths.events), outcome.run_code or 0))
        return ending.futility
    return None


def _count_vain_stays(claimant: Claimant, outcome: Outcome) -> int:
    """Returns how many of this job's last stays, including this one, have ended without a commit."""
    file = claimant.paths.vain_stays(claimant.location.job_id)
    count = 0 if outcome.has_trained else int(read_number(file) or 0) + 1
    with contextlib.suppress(OSError):  # a full disk must not cost the run its jobs
        linked_files.write(file, str(count))
    return count


def _requeue(claimant: Claimant, outcome: Outcome) -> str | None:
    """Returns why Slurm does not requeue this job, or None if it does. Raises RequeueFailed."""
    client = SlurmClient()
    task = claimant.location.job_id
    size = len(claimant.location.hosts)
    view = client.job(task)
    if isinstance(view, JobView) and view.state.is_ending:
        is_requeued = view.restarts > int(os.environ.get("SLURM_RESTART_COUNT") or 0)
        return None if is_requeued else "Slurm has ended it"
    if isinstance(view, JobView) and not view.requeue:
        return "Slurm does not allow it for this job (submit with --requeue)"
    has_shrunk = isinstance(view, JobView) and view.nodes < size
    has_never_trained = outcome.has_joined and not outcome.has_trained
    has_failed_here = has_never_trained and outcome.cause is None and outcome.run_code is not None
    unfit = claimant.location.hosts if outcome.refusal is not None or has_failed_here else ()
    requeue_job(claimant.paths, client, task, size, has_shrunk, unfit)
    return None
