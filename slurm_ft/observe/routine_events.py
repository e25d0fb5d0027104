"""Tells routine events, which a run's live output shows only on request, from milestones."""

from __future__ import annotations

from slurm_ft.core import notes
from slurm_ft.core.events import Event, Kind, get_number
from slurm_ft.core.reasons import Reason
from slurm_ft.core.saves import NOT_HANDLED
from slurm_ft.core.state import SPARE, Replica, State
from slurm_ft.observe.event_context import REPEAT_INTERVAL, EventContext, RateLimit
from slurm_ft.observe.event_text import Data, describe_lost_peer, describe_source
from slurm_ft.observe.text import words

ALWAYS_ROUTINE = frozenset({Kind.HOST_PLACED, Kind.RANK_DONE, Kind.QUORUM, Kind.JIT_STARTED, Kind.STEP_LAUNCHED})
EVIDENCE = frozenset({Kind.RANK_FAILED, Kind.HANG_LOCATED, Kind.HANG_EXPLAINED, Kind.STEP_EXITED, Kind.PROGRESSED})
"""Events that count only as far as they change an incident, provided that the run's state is known."""
RETRIES = -1
"""Retried votes have a rate limit of their own."""
LOST_PEERS = -2
"""Reports of a lost peer have a rate limit of their own, so that they cannot hide another error."""


class RoutineFilter:
    """Classifies events. It remembers the milestones that it has let through, because a repetition is routine."""

    def __init__(self, context: EventContext) -> None:
        self._context = context
        self._rate_limit = RateLimit()
        # What has been shown of each replica:
        self._heals: dict[int | None, tuple[object, set[str]]] = {}  # its last attempt, and that attempt's sources
        self._stored_steps: dict[int | None, object] = {}  # the last step that is in storage
        self._stalls: set[int | None] = set()  # None stands for the whole run

    def on_resumed(self, replica: int) -> None:
        """Notes that a line has said that the replica trains again, so that the end of its stall needs none."""
        self._stalls -= {None, replica}

    def is_routine(self, event: Event) -> bool:
        """Returns whether an event that adds nothing to an incident is no milestone either. Call it once per event."""
        data = event.data
        state = self._context.state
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
            case Kind.DELAYED:
                until = get_number(data, "until") or 0.0
                return until - event.t < REPEAT_INTERVAL
            case Kind.STEP_ENDING:
                return self._is_routine_ending(data)
            case Kind.COMMIT:
                return self._is_routine_vote(event, replica)
            case Kind.PHASE:
                is_starting = replica is not None and replica.state is State.RUNNING
                return not self._is_new_heal(event) or is_initial_sync(data) or is_starting
            case Kind.NONFINITE:
                return not self._rate_limit.admit(event, event.replica)
            case Kind.TORCHFT_ERROR:  # every surviving rank reports the same failure
                group = LOST_PEERS if describe_lost_peer(str(data.get("error"))) else None
                return not self._rate_limit.admit(event, group)
            case Kind.JIT_ENDED | Kind.JIT_STORED:
                return self._is_routine_save(event)
            case Kind.SAVE_ENDED:
                jit_checkpoint_follows = self._context.is_protected and bool(state.stop)
                return data.get("why") == NOT_HANDLED and jit_checkpoint_follows
            case Kind.NOTE:
                return self._is_routine_note(event)
        return False

    def _is_routine_ending(self, data: Data) -> bool:
        # The run's own lines say why it has finished or stopped, and a failure has its own line too.
        replicas = self._context.state.replicas
        if data.get("then") == State.FAILED:
            return len(replicas) == 1
        if data.get("reason_code") == Reason.PEERS_FINISHED:
            return False
        if data.get("then") == State.PENDING:
            return bool(replicas)  # without the state, this is the only line on the restart
        return True

    def _is_routine_vote(self, event: Event, replica: Replica | None) -> bool:
        is_retry = event.data.get("again")
        if event.data.get("committed") and not is_retry:
            return replica is not None or event.data.get("attempt") == 1
        # All surviving replicas have the same vote.
        return not self._rate_limit.admit(event, RETRIES if is_retry else None)

    def _is_routine_save(self, event: Event) -> bool:
        data = event.data
        if not data.get("complete"):
            return not data.get("error")
        if data.get("in_memory") or not self._context.state.stop:
            return True  # a state that was saved for a restart shows when training resumes from it
        is_repetition = self._stored_steps.get(event.replica) == data.get("step")
        self._stored_steps[event.replica] = data.get("step")
        return is_repetition

    def _is_routine_note(self, event: Event) -> bool:
        topic = notes.topic(event)
        replicas = self._context.state.replicas
        if topic is notes.Topic.STALLED:
            is_known_hang = bool(replicas) and all(_is_clearing_hang(replica) for replica in replicas)
            if not is_known_hang:
                self._stalls.add(event.replica)
            return is_known_hang
        if topic is notes.Topic.STALL_ENDED:
            return bool(replicas) and event.replica not in self._stalls
        return topic in (notes.Topic.ROUTINE, notes.Topic.QUORUM_HELD)

    def _is_new_heal(self, event: Event) -> bool:
        """Returns whether this is the first of a replica's ranks to report this attempt, source and step."""
        attempt = event.data.get("attempt")
        source = describe_source(event.data)
        last_attempt, shown = self._heals.get(event.replica, (attempt, set()))
        if attempt != last_attempt:
            shown = set()
        self._heals[event.replica] = attempt, shown | {source}
        return source not in shown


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
