"""The jobs that a run with `--replenish` has submitted for its absent replicas. replenish.py chooses the next action.

JOB_SUBMITTED       a job is in Slurm's queue; JOB_JOINED follows when it starts
JOB_WITHDRAWN       that job has been cancelled, or has ended
SUBMISSION_FAILED   sbatch has refused a job, which counts toward the limit too
SUBMISSION_LIMIT    the limit on submissions is reached, or a job that has trained has reset it
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

from slurm_ft.core.events import Event, Kind


@dataclass(frozen=True)
class Submissions:
    """The submissions of one session.

    Attributes:
        is_possible: Whether `--replenish` suits this run.
        is_on: Whether the run has that option.
        jobs: Maps the ID of each job that Slurm may still have to its number of nodes, the oldest first.
        withdrawn: The IDs of the other jobs.
        counted: The tries since the limit was last reset. A failed one has '' in place of a job's ID.
        tried_at: The time of the last try.
        error: Why that try has failed, or ''.
        is_exhausted: Whether the user has been told that the limit is reached.
    """

    is_possible: bool = False
    is_on: bool = False
    jobs: Mapping[str, int] = field(default_factory=dict)
    withdrawn: frozenset[str] = frozenset()
    counted: tuple[str, ...] = ()
    tried_at: float = 0.0
    error: str = ""
    is_exhausted: bool = False

    @staticmethod
    def at_start(event: Event) -> Submissions:
        """RUN_STARTED has the key `replenish` only if the option suits the run."""
        return Submissions(is_possible="replenish" in event.data, is_on=bool(event.data.get("replenish")))


def _submitted(known: Submissions, event: Event) -> Submissions:
    job_id = str(event.data["job_id"])
    jobs = {**known.jobs, job_id: int(event.data["nodes"])}
    return replace(known, jobs=jobs, counted=(*known.counted, job_id), tried_at=event.t, error="")


def _withdrawn(known: Submissions, event: Event) -> Submissions:
    job_id = str(event.data["job_id"])
    jobs = {other: nodes for other, nodes in known.jobs.items() if other != job_id}
    return replace(known, jobs=jobs, withdrawn=known.withdrawn | {job_id})


def _failed(known: Submissions, event: Event) -> Submissions:
    return replace(known, counted=(*known.counted, ""), tried_at=event.t, error=str(event.data["why"]))


def _limit(known: Submissions, event: Event) -> Submissions:
    if event.data["reached"]:
        return replace(known, is_exhausted=True)
    return replace(known, counted=(), is_exhausted=False)


HANDLERS: Mapping[Kind, Callable[[Submissions, Event], Submissions]] = {
    Kind.JOB_SUBMITTED: _submitted,
    Kind.JOB_WITHDRAWN: _withdrawn,
    Kind.SUBMISSION_FAILED: _failed,
    Kind.SUBMISSION_LIMIT: _limit,
}
