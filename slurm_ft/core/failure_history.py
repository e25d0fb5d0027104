"""Records the evidence from which blame.py later tells a bad node, an outage and a bug in the program apart.

The functions compare a replica `before` and `after` an event. It has failed anew if `failure` is another object.
"""

from __future__ import annotations

from dataclasses import replace

from slurm_ft.core import host_transitions, known_errors, nonfinite, repeated_failures, resumes
from slurm_ft.core.events import Event, Kind, occurred_at
from slurm_ft.core.repeated_failures import NO_SIGNATURE, PastFailure
from slurm_ft.core.replica_transitions import ran_long
from slurm_ft.core.srun_errors import NODE_FAILURE, STEP_OUT_OF_MEMORY
from slurm_ft.core.state import RANKS_RUN, Failure, Outage, Replica, RunState, State


def _new_failure(before: Replica, after: Replica) -> Failure | None:
    return after.failure if after.failure is not before.failure else None


def record(state: RunState, before: Replica, after: Replica, event: Event) -> RunState:
    """Adds a new failure to the run's history, and records a checkpoint that a failure or a stop interrupted."""
    failure = _new_failure(before, after)
    was_stopped = event.kind is Kind.STEP_ENDING and before.state in RANKS_RUN
    if failure is not None or was_stopped:
        state = _interrupt_write(state, before)
    if failure is not None and not failure.requested:
        state = _add_failure(state, before, failure, event)
    if event.kind is Kind.STEP_EXITED:
        state = _excuse_lack_of_memory(state, after, event)
    return state


def _interrupt_write(state: RunState, replica: Replica) -> RunState:
    if replica.writing and replica.committed is not None:
        return replace(state, interrupted_write=(replica.id, replica.committed))
    return state


def _add_failure(state: RunState, before: Replica, failure: Failure, event: Event) -> RunState:
    past = _past_failure(before, event, failure.cause)
    state = replace(state, failures=(*state.failures, past)[-repeated_failures.MAX_HISTORY :])
    state = _clear_suspicion(state, past)
    if past.cause == known_errors.GPU and past.host:
        state = replace(state, faulty=state.faulty | {past.host})
    if failure.nonfinite:
        state = nonfinite.mark_blamed(state, past.host, event.t)
    if failure.link:
        state = host_transitions.links_blamed(state, [past.host])
    return state


def revise(state: RunState, before: Replica, failure: Failure, event: Event) -> RunState:
    """Replaces the replica's failure by what root_cause.py has made of it, also in the run's history."""
    replica = replace(state.replicas[before.id], failure=failure)
    if _was_no_outage(before.failure, failure):
        replica = replace(replica, outage=None)
    state = state.with_replica(replica)

    last = state.last_failure_of(before.id)
    if last is None or last.t < failure.t:  # the history does not have this failure
        return state
    if not _has_new_cause(before.failure, failure):
        return state
    past = _revised_entry(last, failure, event)
    if past.cause == known_errors.GPU:
        state = replace(state, faulty=state.faulty | {past.host})
    return state.with_past_failure(last, past)


def _has_new_cause(known: Failure | None, revised: Failure) -> bool:
    if known is None or revised.launch:
        return False
    return revised.what != known.what


def _revised_entry(past: PastFailure, failure: Failure, event: Event) -> PastFailure:
    if event.kind is Kind.HANG_LOCATED:
        return replace(past, host=failure.host)
    if event.kind is not Kind.RANK_FAILED:  # the program has not caused it
        host = "" if event.data.get("evicted") else failure.host
        return replace(past, host=host, signature=NO_SIGNATURE, resumed=None)

    past = replace(past, host=failure.host, cause=failure.cause, lacks_memory=known_errors.lacks_memory(event.data))
    # Only the first report has found the attempt running, and knows whether it had run for long.
    if past.signature == NO_SIGNATURE:
        return past
    return replace(past, signature=repeated_failures.signature(event.data))


def _was_no_outage(known: Failure | None, revised: Failure) -> bool:
    """Returns whether a network error has turned out to follow from the failure of another rank."""
    was_transient = known is not None and known.cause in known_errors.TRANSIENT
    return was_transient and revised.cause not in known_errors.TRANSIENT


def _past_failure(before: Replica, event: Event, cause: str) -> PastFailure:
    """Returns the history's entry for a new failure."""
    step = event.data.get("train_step")
    signature = NO_SIGNATURE
    if event.kind is Kind.RANK_FAILED:
        trained_silently = step is None and ran_long(before, event)
        signature = repeated_failures.signature(event.data, ran_long=trained_silently)
    resumed = None
    if signature and not cause:  # only an unexplained failure of the program counts against a state
        resumed = resumes.suspected_step(before, event)
    return PastFailure(
        t=event.t,
        replica=before.id,
        host="" if event.data.get("evicted") else str(event.data.get("host", "")),
        signature=signature,
        step=step if isinstance(step, int) else None,
        cause=cause,
        resumed=resumed,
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
    state = state.with_replica(replace(replica, deaths=deaths))
    if last := state.last_failure_of(replica.id):
        state = state.with_past_failure(last, replace(last, lacks_memory=True))
    return state


def memory_released(state: RunState, replica: Replica, event: Event) -> RunState:
    """Applies MEMORY_RELEASED. If the keepers held memory, the failure counts against no state, node or budget."""
    replica = replace(replica, awaits_keepers=False)
    failure = replica.failure
    may_excuse = "bytes" in event.data and not replica.was_excused
    if failure is None or not may_excuse:
        return state.with_replica(replica)
    if replica.given_up and replica.given_up.t >= failure.t:  # the failure of a peer was reported before the kill
        replica = replace(replica, given_up=None, step_to_skip=None)
    streak = max(0, replica.streak - 1)
    replica = replace(replica, failure=replace(failure, excused=True), was_excused=True, streak=streak)
    failures = tuple(past for past in state.failures if past.replica != replica.id or past.t < failure.t)
    return replace(state.with_replica(replica), failures=failures)


def track_outage(before: Replica, after: Replica, event: Event, trained: bool) -> Replica:
    """Starts or extends the replica's outage if the event is a failure of the infrastructure.

    `trained` says whether the run has ever made progress.
    """
    failure = _new_failure(before, after)
    if failure is None and not _has_lost_agent(event):
        return after

    outage = before.outage
    if failure is not None and _has_recovered(before, event):
        outage = None
    # In a run that has never trained, a transient error is more likely a mistake in its setup. Waiting cannot cure it.
    waiting_may_help = _is_transient(failure) and (trained or outage is not None)
    if waiting_may_help or _has_lost_node(before, after, event):
        outage = _extended(outage, event, is_new_failure=failure is not None)
    return replace(after, outage=outage)


def _extended(outage: Outage | None, event: Event, is_new_failure: bool) -> Outage:
    """Returns the outage with the event as its latest part, or a new one that begins with it."""
    step = event.data.get("train_step")
    if outage is None:
        return Outage(first=occurred_at(event), last=event.t, step=step)
    failures = outage.failures + 1 if is_new_failure else outage.failures
    return replace(outage, last=event.t, failures=failures, step=step or outage.step)


def _is_transient(failure: Failure | None) -> bool:
    if failure is None:
        return False
    return failure.launch or failure.cause in known_errors.TRANSIENT


def _has_lost_agent(event: Event) -> bool:
    """Returns whether an agent has gone silent, or its pod was evicted."""
    if event.data.get("evicted"):
        return True
    return event.kind is Kind.AGENT_LOST and not event.data.get("exited")


def _has_lost_node(before: Replica, after: Replica, event: Event) -> bool:
    if _has_lost_agent(event):
        return True
    if event.kind is Kind.STEP_EXITED and NODE_FAILURE.search(str(event.data.get("what", ""))):
        return True
    return before.state in RANKS_RUN and bool(after.suspects)


def _has_recovered(replica: Replica, failure: Event) -> bool:
    """Returns whether the failed attempt had overcome the last outage.

    Resuming from a checkpoint and failing at the same step again, as on an unreadable file, does not count.
    """
    step = failure.data.get("train_step")
    outage_step = replica.outage.step if replica.outage else None
    if isinstance(step, int) and isinstance(outage_step, int):
        if step < outage_step:
            return ran_long(replica, failure)
        return step > outage_step

    has_no_progress = replica.state is State.RUNNING
    if has_no_progress and failure.data.get("hung"):  # it was stuck at its start, however long
        return False
    reports_no_steps = replica.furthest is None
    if reports_no_steps and (has_no_progress or failure.kind is Kind.RANK_FAILED):
        return ran_long(replica, failure)
    return replica.state is State.TRAINING
