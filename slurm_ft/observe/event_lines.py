"""Chooses and formats the lines of a run's live output, such as the job log.

A recovery takes few lines: the cause, the restart, and the state from which training has resumed. The mechanics in
between are routine, and are shown only on request.
"""

from __future__ import annotations

import contextlib
import copy
import textwrap
from collections.abc import Sequence
from typing import Any

from slurm_ft.core import notes
from slurm_ft.core.commits import Commits, from_record
from slurm_ft.core.events import Event, Kind, get_float, get_int, get_number, occurred_at
from slurm_ft.core.phases import RESUMED
from slurm_ft.core.protection import lines_of
from slurm_ft.core.reasons import Reason
from slurm_ft.core.roles import role_of
from slurm_ft.core.saves import NOT_HANDLED
from slurm_ft.core.state import SPARE, Replica, RunState, State, with_node_names
from slurm_ft.core.transitions import observe
from slurm_ft.observe import story
from slurm_ft.observe.event_text import (
    FORMATTERS,
    Data,
    describe_lost_peer,
    describe_progress,
    describe_run_end,
    describe_save,
    describe_source,
)
from slurm_ft.observe.incidents import IncidentTracker
from slurm_ft.observe.ledger import MALFORMED, Ledger
from slurm_ft.observe.lost_updates import LostUpdateCounter
from slurm_ft.observe.pace import StepPace
from slurm_ft.observe.text import clean, pad, plural, span, width, words

REPEAT_INTERVAL = 10.0
AFTERMATH = 60.0
"""For this many seconds after a failure is detected, it explains why the other replicas have lost a peer."""
LOST_PEERS = -2
"""Reports of a lost peer have a rate limit of their own, so that they cannot hide another error."""
NODE_FAULTS = frozenset({Kind.RANK_FAILED, Kind.HOST_UNFIT, Kind.HOST_SLOW})
"""Events whose message also names the Kubernetes node."""
ALWAYS_ROUTINE = frozenset({Kind.HOST_PLACED, Kind.RANK_DONE, Kind.QUORUM, Kind.JIT_STARTED, Kind.STEP_LAUNCHED})
EVIDENCE = frozenset({Kind.RANK_FAILED, Kind.HANG_LOCATED, Kind.HANG_EXPLAINED, Kind.STEP_EXITED, Kind.PROGRESSED})
"""Events that count only as far as they change an incident, provided that the run's state is known."""
OF_PROGRAM = frozenset({Kind.PROGRESS, Kind.CHECKPOINT_ENDED, Kind.SAVE_ENDED})
"""Events that a replica of a Monarch job only passes on."""


class EventFormatter:
    """Formats events as lines with the seconds since the start, the replica if there are several, and a message.

    By default only milestones and incidents get a line; `verbose` adds routine events. In both modes, a commit gets a
    line only if it is the first of an attempt, fails for the first time, or succeeds on a retry.

    The statement of protection is wrapped to `columns`, if given. A job log keeps it on one line, for grep.
    """

    def __init__(self, verbose: bool = False, columns: int | None = None) -> None:
        self._verbose = verbose
        self._columns = columns
        self.start: float | None = None
        self._state = RunState()  # empty if the events begin in the middle of a job
        self._replicas = 0
        self._roles: tuple[str, ...] = ()
        self._incidents = IncidentTracker()
        self._printed_at: dict[tuple[Kind, int | None], float] = {}
        self._quorum: Any = None
        self._nodes: dict[str, str] = {}
        self._committed: set[tuple[int | None, Any]] = set()
        self._heals: dict[int | None, tuple[Any, set[str]]] = {}
        self._sources: dict[int | None, str] = {}  # where each replica's current attempt has got its state
        self._stored: dict[int | None, Any] = {}  # the last step of each replica that was shown to be in storage
        self._stalls: set[int | None] = set()  # those that were shown
        self._pace = StepPace()
        self._lost_updates = LostUpdateCounter()
        self._has_failed = False
        self._is_protected = False
        self._statement: list[str] = []

    def resume(self, ledger: Ledger, t: float) -> None:
        """Prepares for the events from time `t` of the latest job in `ledger`."""
        if ledger.sessions:
            self.start = ledger.sessions[-1].started
            self._replicas = len(ledger.state.replicas)
            self._roles = ledger.state.roles
            self._committed.update(ledger.attempts_before(t))

    def continue_from(self, ledger: Ledger, mid_job: bool) -> None:
        """Takes over what the events in `ledger` mean for later ones. With `mid_job`, these belong to its last job."""
        self._lost_updates = copy.deepcopy(ledger.lost_updates)
        if mid_job and not self._state.replicas:
            self._state = ledger.state
            self._is_protected = bool(ledger.protection and ledger.protection.get("protected"))

    def line(self, event: Event) -> str | None:
        """Returns the lines for an event, or None if the event is not shown."""
        starts_job = event.kind is Kind.RUN_STARTED and not event.data.get("relaunched")
        if self.start is None or starts_job:
            self.start = event.t
        before = self._state.replica_of(event)
        self._observe(event)
        message = self._message(event)
        if message and event.kind in NODE_FAULTS:
            message = with_node_names(message, self._nodes)
        news = self._news(event, before) if before else ""
        if self._verbose:
            is_new_failure = before is not None and self._state.replicas[before.id].failures > before.failures
            parts = [*self._parts(event, message), "" if is_new_failure and message else news]
        elif news or not message or self._is_routine(event):
            parts = [news]
        else:
            parts = self._parts(event, message)
        replica = None if self._roles and event.kind in OF_PROGRAM else event.replica
        prefix = self._prefix(event.t - self.start, replica)
        lines = [prefix + clean(part) for part in parts if part]
        if self._columns and event.kind is Kind.PROTECTION:
            wrapper = textwrap.TextWrapper(
                self._columns, subsequent_indent=" " * self.indent, break_long_words=False, break_on_hyphens=False
            )
            lines = [wrapper.fill(line) for line in lines]
        return "\n".join(lines) or None

    @property
    def indent(self) -> int:
        """The width of the columns that precede a message."""
        return width(self._prefix(0.0, None))

    def _prefix(self, seconds: float, replica: int | None) -> str:
        """Each line names its replica, because a column heading would be lost among the output of the ranks."""
        prefix = pad(f"{seconds:.1f}s", 8, right=True)
        if self._replicas != 1:
            widest = f"replica {max(0, self._replicas - 1)}"
            prefix += "  " + pad("" if replica is None else f"replica {replica}", len(widest))
        if self._roles:
            prefix += " " + pad(clean(role_of(self._roles, replica)), max(map(len, self._roles)))
        return f"{prefix}  "

    def _parts(self, event: Event, message: str | None) -> list[str]:
        """Of a statement of protection, only the lines that have changed are shown."""
        if event.kind is not Kind.PROTECTION:
            return [message or "", str(event.data.get("advice", ""))]
        shown = self._statement
        self._statement = lines_of(event.data)
        return [line for line in self._statement if line not in shown]

    def _observe(self, event: Event) -> None:
        data = event.data
        self._pace.observe(event)
        self._lost_updates.observe(event)
        self._has_failed = self._has_failed or event.kind in (Kind.RANK_FAILED, Kind.AGENT_LOST)
        if event.kind is Kind.RUN_STARTED:
            self._incidents = IncidentTracker()
            self._statement = []
        elif event.kind is Kind.HOST_PLACED:
            self._nodes[str(data.get("host"))] = str(data.get("node"))
        elif event.kind is Kind.RANKS_STARTED:
            self._sources.pop(event.replica, None)
        elif event.kind is Kind.PHASE and data.get("phase") in RESUMED and not _is_initial_sync(data):
            self._sources[event.replica] = describe_source(data)
        elif event.kind is Kind.PROTECTION:
            self._is_protected = bool(data.get("protected"))
        before = self._state
        with contextlib.suppress(*MALFORMED):
            self._state = observe(before, event)
            self._incidents.add(before, event, self._state, occurred_at(event), ())
        self._replicas = len(self._state.replicas) or self._replicas
        self._roles = self._state.roles or self._roles

    # Incidents

    def _news(self, event: Event, before: Replica) -> str:
        """Returns what the event adds to the story of its replica, or ''."""
        after = self._state.replicas[before.id]
        if event.kind is Kind.PROGRESSED and after.state is not before.state:
            return self._resumed(event, after)
        incident = self._incidents.latest.get(before.id)
        known = before.failure
        failure = after.failure
        if incident is None or failure is None or failure is known or incident.failure is not failure:
            return ""
        if known is None or known.number != failure.number:
            gpu = f", GPU {event.data['gpu']}" if event.data.get("gpu") and not failure.refused else ""
            return failure.symptom or story.cause(incident) + gpu
        if event.kind in (Kind.HANG_LOCATED, Kind.HANG_EXPLAINED):
            return "" if self._verbose else str(event.data.get("what"))
        if failure.what != known.what:
            return f"the cause: {story.cause(incident)}"
        return story.consequence(incident) if failure.consequence != known.consequence else ""

    def _resumed(self, event: Event, replica: Replica) -> str:
        source = describe_source(event.data) if event.data.get("source") else ""
        source = self._sources.get(replica.id, source)
        incident = self._incidents.latest.get(replica.id)
        if not source and replica.failure is None:
            return ""
        self._stalls -= {None, replica.id}
        is_recovery = incident is not None and incident.relaunched_attempt == replica.attempt
        seconds = incident.recovery_seconds if incident and is_recovery else None
        what = f"training resumed from {source}" if source else "training again"
        return what + ("" if seconds is None else f", {span(seconds)} after the failure")

    # Routine events

    def _is_routine(self, event: Event) -> bool:
        """Returns whether an event that adds nothing to an incident is no milestone either."""
        data = event.data
        replica = self._state.replica_of(event)
        if event.kind in ALWAYS_ROUTINE or (replica is not None and event.kind in EVIDENCE):
            return True
        match event.kind:
            case Kind.LAUNCHER:
                return bool(event.replica or data.get("index")) or data.get("attempt") != 1 or not data.get("stage")
            case Kind.RANKS_STARTED if replica is not None:
                has_taken_spare = any(level == SPARE for _, level in replica.restarts[-1:])
                return replica.failure is None or has_taken_spare
            case Kind.AGENT_LOST if replica is not None and replica.failure is not None:
                return data.get("host") in words(replica.failure.what) or bool(self._state.stop)
            case Kind.DELAYED:
                return (get_number(data, "until") or 0.0) - event.t < REPEAT_INTERVAL
            case Kind.STEP_ENDING:
                return self._is_routine_ending(data)
            case Kind.COMMIT if data.get("committed") and not data.get("again"):
                return replica is not None or data.get("attempt") == 1
            case Kind.COMMIT:  # all surviving replicas have the same vote
                return not self._is_due(event, -1 if data.get("again") else None)
            case Kind.PHASE:
                is_starting = replica is not None and replica.state is State.RUNNING
                return not self._is_new_heal(event) or _is_initial_sync(data) or is_starting
            case Kind.NONFINITE:
                return not self._is_due(event, event.replica)
            case Kind.TORCHFT_ERROR:  # every surviving rank reports the same failure
                return not self._is_due(event, LOST_PEERS if describe_lost_peer(str(data.get("error"))) else None)
            case Kind.JIT_ENDED | Kind.JIT_STORED:
                return self._is_routine_save(event)
            case Kind.SAVE_ENDED:  # a just-in-time checkpoint follows
                return data.get("why") == NOT_HANDLED and self._is_protected and bool(self._state.stop)
            case Kind.NOTE:
                return self._is_routine_note(event)
        return False

    def _is_routine_ending(self, data: Data) -> bool:
        """The run's own lines say why it has finished or stopped, and a failure has its own line too."""
        reason = data.get("reason_code")
        if data.get("then") == State.FAILED:
            return len(self._state.replicas) == 1
        return reason != Reason.PEERS_FINISHED and (data.get("then") != State.PENDING or bool(self._state.replicas))

    def _is_routine_save(self, event: Event) -> bool:
        """A state that was saved for a restart shows when training resumes from it."""
        data = event.data
        if not data.get("complete"):
            return not data.get("error")
        if data.get("in_memory") or not self._state.stop:
            return True
        is_repetition = self._stored.get(event.replica) == data.get("step")
        self._stored[event.replica] = data.get("step")
        return is_repetition

    def _is_routine_note(self, event: Event) -> bool:
        topic = notes.topic(event)
        if topic is notes.Topic.STALLED:
            replicas = self._state.replicas
            is_known_hang = bool(replicas) and all(map(_is_clearing_hang, replicas))
            self._stalls |= set() if is_known_hang else {event.replica}
            return is_known_hang
        if topic is notes.Topic.STALL_ENDED:
            return bool(self._state.replicas) and event.replica not in self._stalls
        return topic in (notes.Topic.ROUTINE, notes.Topic.QUORUM_HELD)

    def _is_new_heal(self, event: Event) -> bool:
        """Returns whether this is the first of a replica's ranks to report this attempt, source and step."""
        attempt = event.data.get("attempt")
        source = describe_source(event.data)
        last_attempt, sources = self._heals.get(event.replica, (attempt, set()))
        shown = sources if attempt == last_attempt else set()
        self._heals[event.replica] = attempt, shown | {source}
        return source not in shown

    def _is_due(self, event: Event, group: int | None) -> bool:
        """Limits events of one kind to one per REPEAT_INTERVAL, for a replica or another `group`."""
        if event.t - self._printed_at.get((event.kind, group), float("-inf")) < REPEAT_INTERVAL:
            return False
        self._printed_at[event.kind, group] = event.t
        return True

    # Messages that depend on earlier events

    def _message(self, event: Event) -> str | None:
        kind = event.kind
        data = event.data
        if kind is Kind.COMMIT:
            return self._commit(event)
        if kind is Kind.COMMITS:
            failed = (
                _not_committed(replicas, commits, self._vote_error(commits.error, replicas, event.t))
                for replicas, commits in from_record(event)
                if not commits.committed
            )
            return "; ".join(failed)
        if kind is Kind.TORCHFT_ERROR:
            error = self._vote_error(str(data.get("error") or "?"), [event.replica], event.t)
            return error and f"rank {data.get('rank', '?')}: torchft reports {error}"
        if kind is Kind.NONFINITE:
            return self._bad_gradient(event)
        if kind is Kind.QUORUM:
            return self._quorum_change(data)
        if kind is Kind.PROGRESS:
            return self._progress(event)
        if kind is Kind.SAVE_ENDED:
            return describe_save(data, names_writer=self._replicas != 1 and not self._roles)
        if kind is Kind.RUN_ENDED:
            return describe_run_end(data, bool(self._roles))
        return FORMATTERS[kind](data) if kind in FORMATTERS else None

    def _bad_gradient(self, event: Event) -> str:
        """All nodes of a replica report a mismatch, because any may have caused it. Only the first report is shown."""
        is_mismatch = bool(event.data.get("mismatch"))
        replica = self._state.replica_of(event)
        hosts = replica.hosts if replica and is_mismatch else ()
        where = " or ".join(hosts) or event.data.get("host", "?")
        what = "non-reproducible" if is_mismatch else "non-finite"
        step = event.data.get("step", "?")
        return f"replica {event.replica} on {where} has a {what} gradient at step {step}; it is not applied"

    def _vote_error(self, error: str, replicas: Sequence[int | None], t: float) -> str:
        """Returns what to show of an error that these replicas have had at time `t`.

        An error that only says that a peer is gone is left out if that peer's failure has its own line. Otherwise it
        is shortened, since it may be the only sign of a failed network. Any other error is shown in full.
        """
        lost_peer = describe_lost_peer(error)
        if self._verbose or not lost_peer:
            return error
        is_explained = any(
            incident.replica not in replicas and t - incident.failed - incident.stages["detected"] < AFTERMATH
            for incident in self._incidents.latest.values()
        )
        return "" if is_explained else lost_peer

    def _commit(self, event: Event) -> str | None:
        data = event.data
        step = data.get("step", "?")
        again = data.get("again") is True
        if not data.get("committed"):
            # The work is not lost yet, because it may be retried. Failed retries are not shown.
            pending = plural(get_int(data, "lost") or 0, "training step")
            return None if again else f"sync step {step} was not committed ({pending})"
        key = (event.replica, data.get("attempt"))
        first = key not in self._committed
        self._committed.add(key)
        if again:
            return f"sync step {step} was committed on a retry"
        if not first:
            return None
        training = f" (training step {data['train_step']})" if isinstance(data.get("train_step"), int) else ""
        return f"committed sync step {step}{training}, the first of attempt {data.get('attempt', '?')}"

    def _quorum_change(self, data: Data) -> str | None:
        if data.get("quorum_id") == self._quorum:
            return None
        self._quorum = data.get("quorum_id")
        return f"quorum {self._quorum} formed at sync step {data.get('step', '?')}"

    def _progress(self, event: Event) -> str | None:
        replica = self._state.replica_of(event)
        is_rejoining = self._state.uses_torchft and replica and replica.failures and replica.state is State.RUNNING
        if is_rejoining or not self._is_due(event, event.replica if self._verbose else None):
            return None
        step = get_int(event.data, "step")
        total_steps = self._pace.total_steps
        eta = self._pace.seconds_left(step, total_steps)
        lost = self._lost_updates.total
        counts_batches = self._state.uses_torchft and lost.is_none  # see `training.lines`
        shown_lost = lost if (self._has_failed or lost.at_least) and not (self._roles or counts_batches) else None
        loss = get_float(event.data, "loss")
        return describe_progress(step, total_steps, eta, loss, shown_lost, get_int(event.data, "loss_step"))


def _is_initial_sync(data: Data) -> bool:
    """torchft distributes the initial weights by healing."""
    return data.get("attempt") == 1 and data.get("source_step") == 0


def _is_clearing_hang(replica: Replica) -> bool:
    return replica.failure is not None and replica.failure.hung and replica.state in (State.BROKEN, State.CLEARING)


def _not_committed(replicas: Sequence[int], commits: Commits, error: str) -> str:
    subject = f"replica {replicas[0]}" if len(replicas) == 1 else f"{len(replicas)} replicas"
    lost = plural(commits.lost, "training step")
    return f"sync step {commits.last} was not committed by {subject} ({lost} each)" + (f": {error}" if error else "")
