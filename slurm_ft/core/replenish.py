"""Decides when a run with `--replenish` submits a job for its absent replicas, and when it cancels that job.

One job waits at a time. It keeps its place in the queue if more replicas are lost, and the next job is for those.
Every try counts toward the limit, also a job that was cancelled, because a node may come and go without end.
"""

from __future__ import annotations

import shlex
from typing import NamedTuple

from slurm_ft.core import job_decisions
from slurm_ft.core.state import Replica, RunState, State

MAX_SUBMISSIONS = 4
FIRST_BACKOFF = 60.0
"""Seconds from the first try to the second. They double with each further try."""
NODE_WAIT = 60.0
"""Seconds for which a parked replica waits for a node that may return. A longer wait would only add to the queue's."""
GOOD_WHILE = 900.0
"""Seconds for which a replica must train without a failure before its job resets the limit."""


class Submit(NamedTuple):
    """Submit a job of so many nodes for these replicas."""

    nodes: int
    replicas: tuple[int, ...]


class Cancel(NamedTuple):
    job_id: str
    why: str


class ResetLimit(NamedTuple):
    """Allow further submissions, because this job has trained."""

    job_id: str


class ReportLimit(NamedTuple):
    """Tell the user that no further job is submitted."""

    tries: int


Action = Submit | Cancel | ResetLimit | ReportLimit


def next_action(now: float, state: RunState) -> Action | None:
    """Returns what is due in a run that has the option, if anything."""
    submissions = state.submissions
    waiting = waiting_jobs(state)
    if waiting and (cancel := _needless_job(waiting, state)):
        return cancel
    if proven := _proven_job(now, state):
        return ResetLimit(proven)
    if waiting or not _may_grow(state):
        return None

    replicas = [replica for replica in state.replicas if _is_absent_for_good(now, replica)]
    tries = len(submissions.counted)
    if not replicas:
        return None
    if tries >= MAX_SUBMISSIONS:
        return None if submissions.is_exhausted else ReportLimit(tries)
    if tries and now < submissions.tried_at + FIRST_BACKOFF * 2 ** (tries - 1):
        return None
    return Submit(sum(replica.size for replica in replicas), tuple(replica.id for replica in replicas))


def waiting_jobs(state: RunState) -> list[str]:
    """Returns the submitted jobs that are not part of the run. One that has left may have requeued itself."""
    joined = {job.job_id for job in state.joined_jobs}
    return [job_id for job_id in state.submissions.jobs if job_id not in joined]


def nodes_to_avoid(state: RunState) -> frozenset[str]:
    """Returns the run's bad nodes, and those that its jobs have. A node that Slurm has removed may be repaired."""
    in_use = (host for replica in state.replicas for host in replica.hosts)
    present = {*in_use, *state.spares, *state.moves.withheld, *state.lost, *state.host_jobs}
    return state.bad_hosts | (present - state.removed)


def _is_ending(state: RunState) -> bool:
    return bool(state.stop) or state.training_is_finished or state.ended is not None


def _needless_job(waiting: list[str], state: RunState) -> Cancel | None:
    newest = waiting[-1]
    if _is_ending(state):
        return Cancel(newest, "the run is ending")
    if len(waiting) > 1:
        return Cancel(newest, f"job {waiting[0]} is queued already")
    needy = [replica for replica in state.replicas if job_decisions.is_absent(replica) or state.departure_of(replica)]
    if not needy:
        return Cancel(newest, "no replica is absent any more")
    needed = sum(replica.size for replica in needy)
    may_submit_smaller = len(state.submissions.counted) < MAX_SUBMISSIONS
    if state.submissions.jobs[newest] > needed and may_submit_smaller:
        return Cancel(newest, "fewer replicas are absent now")
    return None


def _proven_job(now: float, state: RunState) -> str | None:
    """Returns a job that resets the limit. Each does so only once, or one good job would excuse all later ones."""
    for replica in state.replicas:
        job = state.job_of(replica)
        has_trained = replica.state is State.TRAINING and now - replica.since >= GOOD_WHILE
        if has_trained and job is not None and job.job_id in state.submissions.counted:
            return job.job_id
    return None


def _may_grow(state: RunState) -> bool:
    """Returns whether a joiner would have a peer to heal from, and the run has no nodes that it is about to use."""
    if not state.has_donor or state.separate or _is_ending(state):
        return False
    return job_decisions.place(state) is None


def _is_absent_for_good(now: float, replica: Replica) -> bool:
    if not job_decisions.is_absent(replica):
        return False
    waits_for_node = replica.state is State.PARKED and not replica.is_vacant and not replica.is_stranded
    return not waits_for_node or now - replica.since >= NODE_WAIT


def advice(state: RunState, run_dir: str) -> str | None:
    """Says how other jobs bring the absent replicas back, or returns None if `--replenish` does not suit the run."""
    submissions = state.submissions
    if not submissions.is_possible or not state.uses_torchft or state.array:
        return None
    by_hand = f"to continue at full size, run `slurm-ft join {shlex.quote(run_dir)}` in another job"
    if not submissions.is_on:
        return f"{by_hand}; with --replenish, a run submits that job itself"
    if waiting := waiting_jobs(state):
        return f"--replenish has submitted job {waiting[0]} for the absent replicas, and waits for it to join"
    if len(submissions.counted) >= MAX_SUBMISSIONS:
        return f"--replenish has reached its limit of {MAX_SUBMISSIONS} submissions; {by_hand}"
    if submissions.error:
        return f"--replenish could not submit a job, and will try again: {submissions.error}"
    return "--replenish will submit a job for the absent replicas"
