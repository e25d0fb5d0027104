"""Applies the events of joined jobs (job_state.py) to the state of a run."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace

from slurm_ft.core import move_transitions
from slurm_ft.core.checkpoint_completion import Completion
from slurm_ft.core.events import Event, Kind, get_int, get_number
from slurm_ft.core.job_state import Departure, JoinedJob, LeaveCause
from slurm_ft.core.reasons import Reason
from slurm_ft.core.state import FINAL, RANKS_RUN, SPARE, Replica, RunState, State


def _with_job(state: RunState, job: JoinedJob) -> RunState:
    return replace(state, jobs={**state.jobs, job.id: job})


def _joined(state: RunState, event: Event) -> RunState:
    """Makes the job's nodes spares. One that the run has lost from another job starts afresh."""
    data = event.data
    job = JoinedJob(
        id=str(data["job"]),
        job_id=str(data["job_id"]),
        hosts=tuple(data["hosts"]),
        since=event.t,
        task=str(data.get("task", "")),
        cpus_per_host=get_int(data, "cpus_per_host") or 1,
        ends=get_number(data, "ends"),
        restarts=get_int(data, "restarts") or 0,
    )
    for replica in state.replicas:
        if not set(job.hosts).isdisjoint(replica.hosts):
            state = _release_nodes(state, replica, event.t)
    state = _forget_nodes(state, job.hosts)
    # The health check runs again before any rank starts.
    unhealthy = {host: error for host, error in state.unhealthy.items() if host not in job.hosts}
    state = replace(
        _with_job(state, job),
        spares=(*state.spares, *job.hosts),
        host_jobs={**state.host_jobs, **dict.fromkeys(job.hosts, job.id)},
        unhealthy=unhealthy,
    )
    return move_transitions.withhold_drained(state)


def _leaving(state: RunState, event: Event) -> RunState:
    """Begins a departure. A later event can only hasten it."""
    job = state.jobs.get(str(event.data["job"]))
    if job is None or job.left is not None:
        return state
    due = event.t + float(event.data["within"])
    is_signaled = bool(event.data.get("signaled"))
    if job.departure is None:
        departure = Departure(LeaveCause(event.data["cause"]), str(event.data["why"]), due, is_signaled)
    else:
        is_signaled |= job.departure.is_signaled
        departure = replace(job.departure, due=min(due, job.departure.due), is_signaled=is_signaled)
    return _with_job(state, replace(job, departure=departure))


def _left(state: RunState, event: Event) -> RunState:
    job = state.jobs.get(str(event.data["job"]))
    if job is None:
        return state
    ended = [replica for replica in state.replicas if state.job_of(replica) is job]
    for replica in ended:
        state = _release_nodes(state, replica, event.t)
    job = state.jobs[job.id]
    hosts = [host for host, owner in state.host_jobs.items() if owner == job.id]
    return _with_job(_forget_nodes(state, hosts), replace(job, left=event.t))


def _forget_nodes(state: RunState, hosts: Collection[str]) -> RunState:
    """Drops what held only while these nodes were in their job. What was found wrong with them stays."""
    bad = {host for host in hosts if host in state.lost and not state.lost[host].away}
    moves = replace(
        state.moves,
        withheld=tuple(host for host in state.moves.withheld if host not in hosts),
        drained={host: why for host, why in state.moves.drained.items() if host not in hosts},
    )
    return replace(
        state,
        spares=tuple(host for host in state.spares if host not in hosts),
        lost={host: entry for host, entry in state.lost.items() if host not in hosts},
        removed=state.removed.difference(hosts),
        faulty=state.faulty | bad,
        host_jobs={host: job for host, job in state.host_jobs.items() if host not in hosts},
        moves=moves,
    )


def _release_nodes(state: RunState, replica: Replica, t: float) -> RunState:
    """Takes all nodes from a replica that has no job step. The healthy nodes of one that was not given up become
    spares."""
    job = state.job_of(replica)
    if job is not None and state.has_trained_in(job):
        last_commit = max(job.last_commit, replica.committed or 0)
        state = _with_job(state, replace(job, has_trained=True, last_commit=last_commit))
    unusable = {*replica.missing, *state.removed, *state.lost}
    healthy = [] if replica.state in FINAL else [host for host in replica.hosts if host not in unusable]
    vacant = replace(
        replica,
        hosts=(),
        vacant_nodes=replica.size,
        addresses={},
        suspects=(),
        unreachable={},
        untested=(),
        is_stranded=False,
    )
    if replica.state not in FINAL | {State.PARKED}:
        vacant = vacant.to(State.PARKED, t)
    state = replace(state.with_replica(vacant), spares=(*state.spares, *healthy))
    return move_transitions.withhold_drained(state)


def _vacated(state: RunState, event: Event) -> RunState:
    replica = state.replica_of(event)
    if replica is None or replica.state not in (State.PENDING, State.PARKED):
        return state
    job = state.job_of(replica)
    if job is not None and job.departure is not None and job.departure.is_signaled:
        replica = replace(replica, failure=None)  # Slurm's signal may have ended its ranks, which is no restart
    return _release_nodes(state, replace(replica, why=str(event.data.get("why", ""))), event.t)


def _placed(state: RunState, event: Event) -> RunState:
    """Gives a replica new nodes, on which it starts as if for the first time.

    If a failure has cost it the old ones, that counts as one restart on a spare, which also renews its budgets.
    """
    replica = state.replica_of(event)
    if replica is None or replica.state not in (State.PARKED, State.FAILED):
        return state
    hosts = tuple(event.data["hosts"])
    state = _release_nodes(state, replica, event.t)
    restarts = replica.restarts
    if replica.failure is not None:
        restarts += ((event.t, SPARE),)
    placed = state.replicas[replica.id].to(
        State.PENDING,
        event.t,
        hosts=hosts,
        vacant_nodes=0,
        then=State.PENDING,
        why="",
        reason_code=Reason.OTHER,
        restarts=restarts,
        failure=None,
        outage=None,
        streak=0,
        deaths=(),
        trials={},
        unanswered=0,
        launch_at=0.0,
    )
    return replace(state.with_replica(placed), spares=tuple(host for host in state.spares if host not in hosts))


def _paused(state: RunState, event: Event) -> RunState:
    """Applies LEAVE_PAUSED. Without a step, it says that the ranks train again."""
    replica = state.replica_of(event)
    if replica is None or replica.state not in RANKS_RUN or event.data.get("attempt") != replica.attempt:
        return state
    return state.with_replica(replace(replica, paused_step=get_int(event.data, "step"), paused_at=event.t))


def save_requested(state: RunState, event: Event) -> RunState:
    """Notes that the jobs which are leaving have had their checkpoint request."""
    for job in state.joined_jobs:
        if job.departure is not None:
            state = _with_job(state, replace(job, departure=replace(job.departure, save_asked_at=event.t)))
    return state


def save_answered(state: RunState, event: Event) -> RunState:
    """A leave has its checkpoint once one replica has written it. The request may stay open for a stalled peer."""
    is_leaving = any(job.departure for job in state.joined_jobs)
    if not is_leaving or state.save is None or event.replica is None:
        return state
    is_written = state.save.completion_of(event.replica) is Completion.COMPLETE
    return save_ended(state, event) if is_written else state


def save_ended(state: RunState, event: Event) -> RunState:
    """Notes how long that request has taken."""
    for job in state.joined_jobs:
        if job.departure is not None:
            state = _with_job(state, replace(job, departure=job.departure.after_save(event.t)))
    return state


HANDLERS: Mapping[Kind, Callable[[RunState, Event], RunState]] = {
    Kind.JOB_JOINED: _joined,
    Kind.JOB_LEAVING: _leaving,
    Kind.JOB_LEFT: _left,
    Kind.LEAVE_PAUSED: _paused,
    Kind.REPLICA_VACATED: _vacated,
    Kind.REPLICA_PLACED: _placed,
}
