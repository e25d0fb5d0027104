"""Tells routine events, which a run's live output shows only on request, from milestones."""

from __future__ import annotations

from typing import NamedTuple

from slurm_ft.core import notes
from slurm_ft.core.events import Event, Kind, get_number
from slurm_ft.core.reasons import Reason
from slurm_ft.core.saves import NOT_HANDLED
from slurm_ft.core.state import SPARE, Replica, RunState, State
from slurm_ft.observe.event_messages import REPEAT_INTERVAL, EventContext, RateLimit
from slurm_ft.observe.event_text import Data, describe_lost_peer, describe_source
from slurm_ft.observe.text import words

ALWAYS_ROUTINE = frozenset(
    {Kind.HOST_PLACED, Kind.RANK_DONE, Kind.QUORUM, Kind.JIT_STARTED, Kind.STEP_LAUNCHED, Kind.LEAVE_PAUSED}
)
EVIDENCE = frozenset({Kind.RANK_FAILED, Kind.HANG_LOCATED, Kind.HANG_EXPLAINED, Kind.STEP_EXITED, Kind.PROGRESSED})
"""Events that count only as far as they change an incident, provided that the run's state is known."""


def is_routine(event: Event, context: EventContext) -> bool:
    """Returns whether an event that adds nothing to an incident is routine, whatever has been shown before."""
    data = event.data
    state = context.state
    replica = state.replica_of(event)
    if event.kind in ALWAYS_ROUTINE:
        return True
    if event.kind in EVIDENCE:
        return replica is not None
    match event.kind:
        case Kind.LAUNCHER:
            is_first_node = not event.replica and not data.get("index")
            return not (is_first_node and data.get("attempt") == 1 and data.get("stage"))
        case Kind.RANKS_STARTED if replica is not None:
            return replica.failure is None or _has_taken_spare(replica)
        case Kind.AGENT_LOST if replica is not None and replica.failure is not None:
            is_told_by_failure = data.get("host") in words(replica.failure.what)
            return is_told_by_failure or bool(state.stop)
        case Kind.ADOPTED:
            return context.has_head_moved
        case Kind.DELAYED:
            until = get_number(data, "until") or 0.0
            return until - event.t < REPEAT_INTERVAL
        case Kind.STEP_ENDING:
            has_nothing_to_stop = replica is not None and replica.is_vacant
            return has_nothing_to_stop or _is_routine_ending(data, state)
        case Kind.JOB_LEFT if job := state.jobs.get(str(data.get("job"))):
            return job.is_lost  # a line has said so
        case Kind.COMMIT if data.get("committed") and not data.get("again"):
            return replica is not None or data.get("attempt") == 1
        case Kind.JIT_ENDED | Kind.JIT_STORED:
            return _is_routine_save(data, state)
        case Kind.SAVE_ENDED:
            jit_checkpoint_follows = context.is_protected and bool(state.stop)
            return data.get("why") == NOT_HANDLED and jit_checkpoint_follows
        case Kind.NOTE:
            return _is_routine_note(event, state)
    return False


def _is_routine_ending(data: Data, state: RunState) -> bool:
    # The run's own lines say why it has finished or stopped, and a failure has its own line too.
    if data.get("then") == State.FAILED:
        return len(state.replicas) == 1
    if data.get("reason_code") == Reason.PEERS_FINISHED:
        return False
    if data.get("then") == State.PENDING:
        return bool(state.replicas)  # without the state, this is the only line on the restart
    return True


def _is_routine_save(data: Data, state: RunState) -> bool:
    if not data.get("complete"):
        return not data.get("error")
    # A state that was saved for a restart shows when training resumes from it.
    return bool(data.get("in_memory")) or not state.stop


def _is_routine_note(event: Event, state: RunState) -> bool:
    topic = notes.topic(event)
    if topic is notes.Topic.STALLED:  # it is no news if the hang is known
        return bool(state.replicas) and all(_is_clearing_hang(replica) for replica in state.replicas)
    return topic in (notes.Topic.ROUTINE, notes.Topic.QUORUM_HELD)


class MilestoneFilter:
    """Lets those events through that are not routine, and that repeat nothing that it has let through before."""

    def __init__(self, context: EventContext) -> None:
        self._context = context
        self._first_reports = RateLimit()
        self._retries = RateLimit()
        self._lost_peers = RateLimit()  # separate, so that a lost peer cannot hide another error
        # What has been shown of each replica:
        self._heals: dict[int | None, _Heals] = {}
        self._stored_steps: dict[int | None, object] = {}  # the last step that is in storage
        self._stalls: set[int | None] = set()  # None stands for the whole run

    def on_resumed(self, replica: int) -> None:
        """Notes that a line has said that the replica trains again, so that the end of its stall needs none."""
        self._stalls -= {None, replica}

    def admit(self, event: Event) -> bool:
        """Returns whether to show an event that adds nothing to an incident, and remembers it. Call it only once."""
        if is_routine(event, self._context):
            return False
        data = event.data
        match event.kind:
            case Kind.COMMIT if data.get("again"):  # all surviving replicas have the same vote
                return self._retries.admit(event, None)
            case Kind.COMMIT if not data.get("committed"):
                return self._first_reports.admit(event, None)
            case Kind.NONFINITE:
                return self._first_reports.admit(event, event.replica)
            case Kind.TORCHFT_ERROR:  # every surviving rank reports the same failure
                limit = self._lost_peers if describe_lost_peer(str(data.get("error"))) else self._first_reports
                return limit.admit(event, None)
            case Kind.PHASE:
                return self._admit_heal(event)
            case Kind.JIT_ENDED | Kind.JIT_STORED if data.get("complete"):
                return self._admit_stored_step(event)
            case Kind.NOTE:
                return self._admit_note(event)
        return True

    def _admit_heal(self, event: Event) -> bool:
        """Admits the first of a training replica's ranks to report this attempt, source and step."""
        attempt = event.data.get("attempt")
        heals = self._heals.get(event.replica)
        if heals is None or heals.attempt != attempt:
            heals = _Heals(attempt, sources=set())
            self._heals[event.replica] = heals
        source = describe_source(event.data)
        if source in heals.sources:
            return False
        heals.sources.add(source)

        replica = self._context.state.replica_of(event)
        is_starting = replica is not None and replica.state is State.RUNNING
        return not is_starting and not is_initial_sync(event.data)

    def _admit_stored_step(self, event: Event) -> bool:
        step = event.data.get("step")
        is_new = self._stored_steps.get(event.replica) != step
        self._stored_steps[event.replica] = step
        return is_new

    def _admit_note(self, event: Event) -> bool:
        """Admits the end of a stall only if its beginning was shown, or if the run's state is unknown."""
        topic = notes.topic(event)
        if topic is notes.Topic.STALLED:
            self._stalls.add(event.replica)
        elif topic is notes.Topic.STALL_ENDED:
            return event.replica in self._stalls or not self._context.state.replicas
        return True


class _Heals(NamedTuple):
    """The sources from which a replica's latest attempt has reported to have got a state."""

    attempt: object
    sources: set[str]


def is_initial_sync(data: Data) -> bool:
    """Returns whether a heal has only distributed the initial weights, as torchft does at the start."""
    return data.get("attempt") == 1 and data.get("source_step") == 0


def _has_taken_spare(replica: Replica) -> bool:
    if not replica.restarts:
        return False
    _, level = replica.restarts[-1]
    return level == SPARE


def _is_clearing_hang(replica: Replica) -> bool:
    has_hung = replica.failure is not None and replica.failure.hung
    return has_hung and replica.state in (State.BROKEN, State.CLEARING)
