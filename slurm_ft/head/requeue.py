"""Decides what happens after a session: requeue the job, continue in the next job of a chain, or end.

A run that exits with code 75, for a time limit, a preemption or lost nodes, resumes automatically. It uses the next job
(link) of its chain, or else requeues the job if Slurm allows that and the run is making progress. A run that has
finished, has failed permanently or was stopped by the user cancels the rest of its chain. SIGTERM has several causes,
so only the job state CANCELLED counts as the user's doing. A job that Slurm has begun to kill is never requeued from
here.

`submit --chain` lists the chain's job IDs in `chain.json`, as `links`. For commands that follow the run, `again.json`
records that it continues in `job_id` after the job `after`, with a description in `how`.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from slurm_ft import env
from slurm_ft.core.reasons import Reason
from slurm_ft.errors import EXIT_DONE, EXIT_PERMANENT, EXIT_TRY_AGAIN, EXIT_USAGE, RunFolderError, UsageError
from slurm_ft.head import dependents, exclusion
from slurm_ft.head.session_ending import SessionEnding, summarize_last_session
from slurm_ft.run_folder.event_log import read
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import Done, JobView, SlurmClient, Unreachable
from slurm_ft.util.files import read_json, write_json
from slurm_ft.util.storage import retry

if TYPE_CHECKING:
    from slurm_ft.launch.base import Session

Response = TypeVar("Response")

REQUEUE_TRIES = 5
REQUEUE_PAUSE = 4.0
"""Attempts to requeue or cancel while Slurm is unreachable, and the seconds between them."""
FINISHED = frozenset({EXIT_DONE, EXIT_PERMANENT})
"""Exit codes after which a later job of the chain, or a requeued job, must not restart the run."""
RESUBMIT = "submit it again with the same --run-dir"


@dataclass(frozen=True)
class RequeuePlan:
    """The jobs to `cancel`, whether to `requeue` this job, and the `next` job in which the run continues."""

    message: str = ""
    cancel: tuple[str, ...] = ()
    requeue: bool = False
    next: str = ""


def plan(
    end: SessionEnding, links: tuple[str, ...], job: JobView | None, may_requeue: bool, job_id: str, limit: int = -1
) -> RequeuePlan:
    """Decides how the run continues. `links` are the later jobs of the chain, and `limit` is `Policy.max_requeues`.

    `job` is None if Slurm is unreachable. The requeue is then attempted anyway, since Slurm rejects one that is not
    allowed.

    Slurm's own requeues count toward `limit`, which cannot prevent them. The limit does not shorten a chain.
    """
    cancelled = job is not None and job.state.cancelled
    if end.code == EXIT_TRY_AGAIN and not cancelled:
        if links:
            return RequeuePlan(describe_continuation(links[0]), next=links[0])
        return _plan_requeue(end, job, may_requeue, job_id, limit)
    is_final = end.code in FINISHED or end.code == EXIT_USAGE
    is_users_choice = cancelled or end.stopped
    if links and (is_final or is_users_choice):
        return RequeuePlan(_describe_cancellation(links, links), cancel=links)
    return RequeuePlan()


def _plan_requeue(end: SessionEnding, job: JobView | None, may_requeue: bool, job_id: str, limit: int) -> RequeuePlan:
    """Decides whether to requeue a job whose run can resume, and has no later job of a chain. See `plan`."""
    if job is not None and job.state.is_ending:
        if job.restarts > end.restarts:  # Slurm has requeued it already
            return RequeuePlan(describe_continuation(job_id, job_id), next=job_id)
        return RequeuePlan(f"not requeued: Slurm has ended the job ({RESUBMIT})")
    if not may_requeue:
        return RequeuePlan(f"not requeued: the job has --no-requeue, or is the last of its chain ({RESUBMIT})")
    if 0 <= limit <= end.restarts:
        return RequeuePlan(f"not requeued: the job has reached its limit, --max-requeues={limit} ({RESUBMIT})")
    if end.futility:
        return RequeuePlan(f"not requeued: {end.futility}")
    if job is not None and not job.requeue:
        return RequeuePlan("not requeued: Slurm does not allow it for this job (submit with --requeue)")
    return RequeuePlan(describe_continuation(job_id, job_id), requeue=True, next=job_id)


def _describe_cancellation(links: Collection[str], cancelled: Collection[str]) -> str:
    """Returns a message that lists which of the chain's remaining jobs were cancelled, and which were not."""
    left = [link for link in links if link not in cancelled]
    done = [link for link in links if link in cancelled]
    parts = []
    if done:
        parts.append(f"the rest of the chain is cancelled: {', '.join(done)}")
    if left:
        parts.append(f"could not be cancelled: {', '.join(left)} (run `scancel {' '.join(left)}`)")
    return "; ".join(parts)


def describe_continuation(following: str, job_id: str = "") -> str:
    """Returns a message saying that the run continues in the job `following` after the job `job_id`."""
    if following == job_id:
        return "the job is requeued, and the run will resume in it"
    return f"the run continues in job {following}, the next job of its chain"


def links(paths: RunPaths) -> tuple[str, ...]:
    """Returns the job IDs of the run's chain in order, or () if it has no chain."""
    try:
        return tuple(str(item) for item in retry(read_json, paths.chain)["links"])
    except (RunFolderError, KeyError, TypeError):
        return ()


def links_after(paths: RunPaths, job_id: str) -> tuple[str, ...]:
    """Returns the chain's job IDs after `job_id`, or () if that job is not in a chain."""
    chain = links(paths)
    return chain[chain.index(job_id) + 1 :] if job_id in chain else ()


def requeue_or_end(
    paths: RunPaths,
    session: Session,
    code: int,
    may_requeue: bool,
    client: SlurmClient | None = None,
    idle: bool = False,
    limit: int = -1,
) -> RequeuePlan:
    """Requeues the job or cancels its chain, as the session's exit `code` requires. Returns what was done.

    `idle` allows a requeue after sessions without progress, for programs that report none, unless nodes were lost.
    """
    client = client or SlurmClient()
    job_id = session.job_id
    name = session.allocation.slurm_id
    left = links_after(paths, job_id)
    if code == EXIT_DONE:  # also for jobs that were submitted while this one ran
        dependents.pass_on(links(paths), job_id, client)
    if not left and code != EXIT_TRY_AGAIN:
        return RequeuePlan()
    end = retry(lambda: summarize_last_session(read(paths.events), code))
    if end.reason is not Reason.NODES_LOST:
        if idle:
            end = replace(end, idle=0)
        if os.environ.get(env.CHAIN):
            may_requeue = False  # the length of a chain is the user's limit on the run's time
    response = client.job(name)
    job = client.with_base(response) if isinstance(response, JobView) else None
    chosen = plan(end, left, job, may_requeue, job_id, limit)
    if chosen.cancel:
        cancelled = _cancel(paths, client, chosen.cancel)
        return replace(chosen, message=_describe_cancellation(chosen.cancel, cancelled), cancel=cancelled)
    if left:
        dependents.pass_on(links(paths), left[0], client)
    exclusion.exclude(paths, left, client)
    if chosen.next:  # before the requeue, which ends this process
        with contextlib.suppress(OSError):
            write_json(paths.again, {"after": job_id, "job_id": chosen.next, "how": chosen.message})
    if not chosen.requeue:
        return chosen
    size = len(session.hosts)
    has_shrunk = job is not None and job.nodes < size
    try:
        requeue_job(paths, client, name, size, has_shrunk)
    except RequeueFailed as error:
        with contextlib.suppress(OSError):
            paths.again.unlink()
        return RequeuePlan(f"the job could not be requeued: {error} ({RESUBMIT})")
    return chosen


class RequeueFailed(Exception):
    """Slurm has refused the requeue, or has stayed unreachable."""


def requeue_job(
    paths: RunPaths, client: SlurmClient, job: str, size: int, has_shrunk: bool, unfit: Collection[str] = ()
) -> None:
    """Requeues this process's job of `size` nodes, and keeps it off bad and `unfit` ones. Raises RequeueFailed."""
    excluded = exclusion.choose(paths, job, client, size, unfit)
    if excluded is not None and client.requeue_excluding(job, excluded, has_shrunk):
        return
    result = RetryBudget().call(partial(client.requeue, job))
    if not isinstance(result, Done):
        raise RequeueFailed(getattr(result, "reason", "") or "Slurm does not know the job")
    exclusion.apply(excluded, job, client)


def _cancel(paths: RunPaths, client: SlurmClient, jobs: tuple[str, ...]) -> tuple[str, ...]:
    """Cancels jobs, removes them from the chain, and returns those that were cancelled.

    The last job goes first, so that none starts meanwhile. The jobs share one retry budget, because an unreachable
    Slurm would otherwise cost minutes for each.
    """
    cancelled = set[str]()
    retries = RetryBudget()
    for link in reversed(jobs):
        with contextlib.suppress(UsageError):
            response = retries.call(partial(client.cancel, link))
            if not isinstance(response, Unreachable):
                cancelled.add(link)
    remove_jobs(paths, cancelled)
    return tuple(link for link in jobs if link in cancelled)


def remove_jobs(paths: RunPaths, jobs: Collection[str]) -> None:
    """Removes cancelled jobs from `chain.json` and `again.json`."""
    with contextlib.suppress(OSError):
        if links(paths):
            write_json(paths.chain, {"links": [link for link in links(paths) if link not in jobs]})
    with contextlib.suppress(OSError, RunFolderError, KeyError):
        if read_json(paths.again)["job_id"] in jobs:
            paths.again.unlink()


def next_job(paths: RunPaths, job_id: str, code: int) -> str | None:
    """Returns the job in which the run continues after it exited with `code` in `job_id`, if any."""
    if code in FINISHED:
        return None
    with contextlib.suppress(RunFolderError, KeyError):
        continuation = read_json(paths.again)
        if continuation["after"] == job_id:
            return str(continuation["job_id"])
    later_jobs = links_after(paths, job_id)
    return later_jobs[0] if later_jobs else None


class RetryBudget:
    """A limited number of retries for Slurm commands, which several commands can share."""

    def __init__(self) -> None:
        self._left = REQUEUE_TRIES - 1

    def call(self, command: Callable[[], Response]) -> Response:
        """Calls `command`, and repeats it while Slurm is unreachable and retries are left."""
        response = command()
        while isinstance(response, Unreachable) and self._left > 0:
            self._left -= 1
            time.sleep(REQUEUE_PAUSE)
            response = command()
        return response


def continued_jobs(paths: RunPaths, job_id: str, environ: Mapping[str, str]) -> set[str]:
    """Returns the jobs that this one continues without the user: itself after a requeue, and its chain's others."""
    chain = links(paths)
    jobs = set(chain) - {job_id} if job_id in chain else set()
    if is_requeued(environ):
        jobs.add(job_id)
    return jobs


def is_requeued(environ: Mapping[str, str]) -> bool:
    return environ.get("SLURM_RESTART_COUNT", "0") not in ("", "0")
