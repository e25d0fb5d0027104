"""Records the evidence from which blame.py later tells a bad node, an outage and a bug in the program apart.

The functions compare a replica `before` and `after` an event. It has failed anew if `failure` is another object.
"""

from __future__ import annotations

from dataclasses import replace

from slurm_ft.core import host_transitions, known_errors, link_transitions, nonfinite, repeated_failures, resumes
from slurm_ft.core.events import Event, Kind, occurred_at
from slurm_ft.core.repeated_failures import PastFailure
from slurm_ft.core.replica_transitions import ran_long
from slurm_ft.core.srun_errors import NODE_FAILURE, STEP_OUT_OF_MEMORY
from slurm_ft.core.state import RANKS_RUN, Failure, Outage, Replica, RunState, State


def _new_failure(before: Replica, after: Replica) -> Failure | None:
    return after.failure if after.failure is not before.failure else None


def record(state: RunState, before: Replica, after: Replica, event: Event) -> RunState:
    """Adds a new failure to the run's history, and records a checkpoint that a failure or a stop interrupted."""
    failure = _new_failure(before, after)
    was_stopped = event.kind is Kind.STEP_ENDING and before.state in RANKS_RUN
    if (failure or was_stopped) and before.writing and before.committed is not None:
        state = replace(state, interrupted_write=(before.id, before.committed))
    if failure is not None and not failure.requested:
        state = _add_failure(state, before, failure, event)
    return _excuse_lack_of_memory(state, after, event) if event.kind is Kind.STEP_EXITED else state


def _add_failure(state: RunState, before: Replica, failure: Failure, event: Event) -> RunState:
    past = _past_failure(before, event, failure.cause)
    state = replace(state, failures=(*state.failures, past)[-repeated_failures.MAX_HISTORY :])
    state = _clear_suspicion(state, past)
    if past.cause == known_errors.GPU and past.host:
        state = replace(state, faulty=state.faulty | {past.host})
    if failure.nonfinite:
        state = nonfinite.mark_blamed(state, past.host, event.t)
    if failure.link:
        state = link_transitions.blamed(state, [past.host])
    return state


def revise(state: RunState, before: Replica, failure: Failure, event: Event) -> RunState:
    """Replaces the replica's failure by what root_cause.py has made of it, also in the run's history."""
    replica = replace(state.replicas[before.id], failure=failure)
    if _was_no_outage(before.failure, failure):
        replica = replace(replica, outage=None)
    state = state.with_replica(replica)
    last = state.last_failure_of(before.id)
    has_new_cause = before.failure is not None and failure.what != before.failure.what and not failure.launch
    if last is None or last.t < failure.t or not has_new_cause:
        return state

    if event.kind is Kind.RANK_FAILED:
        # Only the first report has found the attempt running, and knows whether it had run for long.
        signature = last.signature and repeated_failures.signature(event.data)
        lacks_memory = known_errors.lacks_memory(event.data)
        past = replace(last, host=failure.host, signature=signature, cause=failure.cause, lacks_memory=lacks_memory)
    elif event.kind is Kind.HANG_LOCATED:
        past = replace(last, host=failure.host)
    else:  # the program has not caused it
        host = "" if event.data.get("evicted") else failure.host
        past = replace(last, host=host, signature="", resumed=None)
    faulty = state.faulty | {past.host} if past.cause == known_errors.GPU else state.faulty
    return replace(state, failures=tuple(past if each is last else each for each in state.failures), faulty=faulty)


def _was_no_outage(known: Failure | None, revised: Failure) -> bool:
    """Returns whether a network error has turned out to follow from the failure of another rank."""
    return known is not None and known.cause in known_errors.TRANSIENT and revised.cause not in known_errors.TRANSIENT


def _past_failure(before: Replica, event: Event, cause: str) -> PastFailure:
    step = event.data.get("train_step")
    signature = ""
    if event.kind is Kind.RANK_FAILED:
        signature = repeated_failures.signature(event.data, ran_long=step is None and ran_long(before, event))
    return PastFailure(
        t=event.t,
        replica=before.id,
        host="" if event.data.get("evicted") else str(event.data.get("host", "")),
        signature=signature,
        step=step if isinstance(step, int) else None,
        cause=cause,
        resumed=resumes.suspected_step(before, event) if signature and not cause else None,
        lacks_memory=known_errors.lacks_memory(event.data),
    )


def _clear_suspicion(state: RunState, new: PastFailure) -> RunState:
    """Makes a suspected node a spare again if the same failure recurs without it."""
    for host, lost in state.lost.items():
        old = lost.suspected_of
        if old is None or not old.signature:
            continue
        has_recurred = old.replica == new.replica and old.signature == new.signature
        if has_recurred and not state.has_overcome(old):
            state = host_transitions.make_spare(state, host)
    return state


def _excuse_lack_of_memory(state: RunState, replica: Replica, event: Event) -> RunState:
    """Clears the node on which a job step has died for lack of memory. srun may say so after the agent was missed."""
    named = STEP_OUT_OF_MEMORY.search(str(event.data.get("what", "")))
    if named is None:
        return state
    deaths = tuple((t, host) for t, host in replica.deaths if host != named[1])
    last = state.last_failure_of(replica.id)
    failures = tuple(replace(past, lacks_memory=True) if past is last else past for past in state.failures)
    return replace(state.with_replica(replace(replica, deaths=deaths)), failures=failures)


def memory_released(state: RunState, replica: Replica, event: Event) -> RunState:
    """Applies MEMORY_RELEASED. If the keepers held memory, the failure counts against no state, node or budget."""
    replica = replace(replica, awaits_keepers=False)
    failure = replica.failure
    if "bytes" not in event.data or failure is None or replica.was_excused:
        return state.with_replica(replica)
    if replica.given_up and replica.given_up.t >= failure.t:  # the failure of a peer was reported before the kill
        replica = replace(replica, given_up=None, step_to_skip=None)
    streak = max(0, replica.streak - 1)
    replica = replace(replica, failure=replace(failure, excused=True), was_excused=True, streak=streak)
    failures = tuple(past for past in state.failures if past.replica != replica.id or past.t < failure.t)
    return replace(state.with_replica(replica), failures=failures)


def track_outage(before: Replica, after: Replica, event: Event, trained: bool) -> Replica:
    """Starts or extends the replica's outage if the event is a failure of the infrastructure. `trained` says whether
    the run has ever made progress."""
    failure = _new_failure(before, after)
    agent_went_silent = event.kind is Kind.AGENT_LOST and not event.data.get("exited")
    agent_lost = agent_went_silent or event.data.get("evicted")
    if failure is None and not agent_lost:
        return after

    outage = None if failure and _has_recovered(before, event) else before.outage
    srun_lost_node = event.kind is Kind.STEP_EXITED and NODE_FAILURE.search(str(event.data.get("what", "")))
    node_lost = agent_lost or srun_lost_node or (before.state in RANKS_RUN and after.suspects)
    is_transient = failure and (failure.launch or failure.cause in known_errors.TRANSIENT)
    # In a run that has never trained, such an error is more likely a mistake in its setup, which waiting cannot cure.
    is_outage = node_lost or (is_transient and (trained or outage))
    if not is_outage:
        return replace(after, outage=outage)

    step = event.data.get("train_step")
    if outage is None:
        return replace(after, outage=Outage(first=occurred_at(event), last=event.t, step=step))
    failures = outage.failures + 1 if failure else outage.failures
    return replace(after, outage=replace(outage, last=event.t, failures=failures, step=step or outage.step))


def _has_recovered(replica: Replica, failure: Event) -> bool:
    """Returns whether the failed attempt had overcome the last outage. Resuming from a checkpoint and failing at the
    same step again, as on an unreadable file, does not count."""
    step = failure.data.get("train_step")
    outage_step = replica.outage.step if replica.outage else None
    if isinstance(step, int) and isinstance(outage_step, int):
        return step > outage_step or (step < outage_step and ran_long(replica, failure))
    if replica.state is State.RUNNING and failure.data.get("hung"):  # it was stuck at its start, however long
        return False
    reports_no_steps = replica.furthest is None
    if reports_no_steps and (failure.kind is Kind.RANK_FAILED or replica.state is State.RUNNING):
        return ran_long(replica, failure)
    return replica.state is State.TRAINING
