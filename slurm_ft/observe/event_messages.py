"""Describes events in the light of earlier ones. event_text.py has the messages that need only their own event."""

from __future__ import annotations

import contextlib
import copy
import math
from collections import defaultdict
from collections.abc import Sequence

from slurm_ft.core.commits import from_record
from slurm_ft.core.events import Event, Kind, get_float, get_int, occurred_at
from slurm_ft.core.state import RunState, State
from slurm_ft.core.transitions import observe
from slurm_ft.observe.event_text import (
    FORMATTERS,
    Data,
    describe_lost_peer,
    describe_progress,
    describe_run_end,
    describe_save,
)
from slurm_ft.observe.incident_tracker import IncidentTracker
from slurm_ft.observe.ledger import MALFORMED, Ledger
from slurm_ft.observe.lost_updates import LostUpdateCounter, LostUpdates
from slurm_ft.observe.pace import StepPace
from slurm_ft.observe.text import plural

REPEAT_INTERVAL = 10.0
"""The seconds between two lines for an event that keeps recurring."""
AFTERMATH = 60.0
"""For this many seconds after a failure is detected, it explains why the other replicas have lost a peer."""


class EventContext:
    """The run as of the latest event.

    Attributes:
        state: The run's state. It has no replicas if the events begin in the middle of a job.
        replica_count: The number of replicas, which may be known without the state. 0 if it is unknown.
        roles: Likewise, the role of each replica of a Monarch job.
        incidents: The incidents since the last RUN_STARTED.
        nodes: The Kubernetes node of each pod.
        is_protected: What the last statement of protection has said.
        has_head_moved: Whether the controller is the first of a head that a leaving job has handed over.
    """

    def __init__(self) -> None:
        self.state = RunState()
        self.replica_count = 0
        self.roles: tuple[str, ...] = ()
        self.incidents = IncidentTracker()
        self.nodes: dict[str, str] = {}
        self.is_protected = False
        self.has_head_moved = False
        self._is_handed_over = False

    def observe(self, event: Event) -> None:
        if event.kind is Kind.RUN_STARTED:
            self.incidents = IncidentTracker()
        elif event.kind is Kind.HOST_PLACED:
            self.nodes[str(event.data.get("host"))] = str(event.data.get("node"))
        elif event.kind is Kind.PROTECTION:
            self.is_protected = bool(event.data.get("protected"))
        elif event.kind is Kind.HEAD_STARTED:
            self._is_handed_over = bool(self.state.array) and not event.data.get("silence")
        elif event.kind is Kind.CONTROLLER_STARTED:
            self.has_head_moved = self._is_handed_over and bool(event.data.get("adopted"))
            self._is_handed_over = False

        before = self.state
        with contextlib.suppress(*MALFORMED):
            self.state = observe(before, event)
            self.incidents.add(before, event, self.state, occurred_at(event), ())
        if self.state.replicas:
            self.replica_count = len(self.state.replicas)
        if self.state.roles:
            self.roles = self.state.roles


class RateLimit:
    """Limits the events of each kind to one per REPEAT_INTERVAL."""

    def __init__(self) -> None:
        self._admitted_at: dict[tuple[Kind, int | None], float] = {}

    def admit(self, event: Event, group: int | None) -> bool:
        """Returns whether the event may be shown, and if so, counts it. Each replica or other `group` has a limit."""
        key = (event.kind, group)
        if event.t - self._admitted_at.get(key, -math.inf) < REPEAT_INTERVAL:
            return False
        self._admitted_at[key] = event.t
        return True


class EventMessages:
    """Gives each event its message. Pass every event to `observe`, and then to `describe`."""

    def __init__(self, context: EventContext, verbose: bool) -> None:
        self._context = context
        self._verbose = verbose
        self._quorum_id: object = None
        self._committed_attempts: set[tuple[int | None, object]] = set()  # (replica, attempt)
        # For the lines of progress:
        self._rate_limit = RateLimit()
        self._pace = StepPace()
        self._lost_updates = LostUpdateCounter()
        self._has_failed = False

    def skip_first_commits(self, ledger: Ledger, t: float) -> None:
        """Notes the attempts whose first commit came before time `t`."""
        self._committed_attempts.update(ledger.attempts_before(t))

    def take_lost_updates(self, ledger: Ledger) -> None:
        """Continues the ledger's count of lost updates."""
        self._lost_updates = copy.deepcopy(ledger.lost_updates)

    def observe(self, event: Event) -> None:
        self._pace.observe(event)
        self._lost_updates.observe(event)
        if event.kind in (Kind.RANK_FAILED, Kind.AGENT_LOST):
            self._has_failed = True

    def describe(self, event: Event) -> str | None:
        """Returns the message for an event, or None if it has none."""
        has_roles = bool(self._context.roles)
        match event.kind:
            case Kind.COMMIT:
                return self._vote(event)
            case Kind.COMMITS:
                return self._failed_votes(event)
            case Kind.TORCHFT_ERROR:
                return self._torchft_error(event)
            case Kind.NONFINITE:
                return self._bad_gradient(event)
            case Kind.QUORUM:
                return self._new_quorum(event.data)
            case Kind.PROGRESS:
                return self._progress(event)
            case Kind.SAVE_ENDED:
                return describe_save(event.data, names_writer=self._context.replica_count != 1 and not has_roles)
            case Kind.CONTROLLER_STARTED if self._context.has_head_moved:
                return f"the head has moved to {event.data.get('host', '?')}"
            case Kind.RUN_ENDED:
                return describe_run_end(event.data, has_roles)
        if event.kind in FORMATTERS:
            return FORMATTERS[event.kind](event.data)
        return None

    def _vote(self, event: Event) -> str | None:
        data = event.data
        step = data.get("step", "?")
        is_retry = data.get("again") is True
        if not data.get("committed"):
            if is_retry:
                return None
            pending = plural(get_int(data, "lost") or 0, "training step")  # not lost yet, because a retry may follow
            return f"sync step {step} was not committed ({pending})"

        attempt = (event.replica, data.get("attempt"))
        is_first = attempt not in self._committed_attempts
        self._committed_attempts.add(attempt)
        if is_retry:
            return f"sync step {step} was committed on a retry"
        if not is_first:
            return None
        message = f"committed sync step {step}"
        if isinstance(data.get("train_step"), int):
            message += f" (training step {data['train_step']})"
        return f"{message}, the first of attempt {data.get('attempt', '?')}"

    def _failed_votes(self, event: Event) -> str | None:
        # The record has a group for each text of an error, which differs between survivors by its addresses.
        voters: dict[tuple[int, int, str | None], set[int]] = defaultdict(set)
        for replicas, commits in from_record(event):
            if not commits.committed:
                error = self._shown_error(commits.error, replicas, event.t)
                voters[commits.last, commits.lost, error or None].update(replicas)

        messages = []
        for (step, lost, error), failed in voters.items():
            subject = f"replica {min(failed)}" if len(failed) == 1 else f"{len(failed)} replicas"
            message = f"sync step {step} was not committed by {subject} ({plural(lost, 'training step')} each)"
            if error:
                message += f": {error}"
            messages.append(message)
        return "; ".join(messages) if messages else None

    def _torchft_error(self, event: Event) -> str | None:
        reported = str(event.data.get("error") or "?")
        error = self._shown_error(reported, [event.replica], event.t)
        if error is None:
            return None
        return f"rank {event.data.get('rank', '?')}: torchft reports {error}"

    def _shown_error(self, error: str, replicas: Sequence[int | None], t: float) -> str | None:
        """Returns what to show of an error that these replicas have had at time `t`.

        An error that only says that a peer is gone is left out if that peer's failure has its own line. Otherwise it
        is shortened, since it may be the only sign of a failed network. Any other error is shown in full.
        """
        lost_peer = describe_lost_peer(error)
        if self._verbose or lost_peer is None:
            return error
        for incident in self._context.incidents.latest.values():
            seconds_since_detection = t - incident.failed - incident.stages["detected"]
            if incident.replica not in replicas and seconds_since_detection < AFTERMATH:
                return None
        return lost_peer

    def _bad_gradient(self, event: Event) -> str:
        is_mismatch = bool(event.data.get("mismatch"))
        replica = self._context.state.replica_of(event)
        where = event.data.get("host", "?")
        if is_mismatch and replica is not None and replica.hosts:
            # All nodes of a replica report a mismatch, because any may have caused it. Only the first report is shown.
            where = " or ".join(replica.hosts)
        what = "non-reproducible" if is_mismatch else "non-finite"
        step = event.data.get("step", "?")
        return f"replica {event.replica} on {where} has a {what} gradient at step {step}; it is not applied"

    def _new_quorum(self, data: Data) -> str | None:
        if data.get("quorum_id") == self._quorum_id:
            return None
        self._quorum_id = data.get("quorum_id")
        return f"quorum {self._quorum_id} formed at sync step {data.get('step', '?')}"

    def _progress(self, event: Event) -> str | None:
        if self._is_rejoining(event):
            return None
        group = event.replica if self._verbose else None
        if not self._rate_limit.admit(event, group):
            return None
        step = get_int(event.data, "step")
        total_steps = self._pace.total_steps
        return describe_progress(
            step,
            total_steps,
            eta=self._pace.seconds_left(step, total_steps),
            loss=get_float(event.data, "loss"),
            lost=self._shown_lost_updates(),
            loss_step=get_int(event.data, "loss_step"),
        )

    def _is_rejoining(self, event: Event) -> bool:
        """Returns whether the event's replica has restarted or joins late, and does not train with its peers yet."""
        state = self._context.state
        replica = state.replica_of(event)
        if replica is None or not state.uses_torchft:
            return False
        starts_late = replica.failures > 0 or bool(state.jobs)
        return starts_late and replica.state is State.RUNNING

    def _shown_lost_updates(self) -> LostUpdates | None:
        lost = self._lost_updates.total
        counts_batches = self._context.state.uses_torchft and lost.is_none  # see `training.lines`
        if self._context.roles or counts_batches:
            return None
        if self._has_failed or lost.at_least:
            return lost
        return None
