"""Chooses and formats the lines of a run's live output, such as the job log.

A recovery takes few lines: the cause, the restart, and the state from which training has resumed. The mechanics in
between are routine (routine_events.py), and are shown only on request.
"""

from __future__ import annotations

import textwrap

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.phases import RESUMED
from slurm_ft.core.protection import lines_of
from slurm_ft.core.roles import role_of
from slurm_ft.core.state import Failure, Replica, RunState, with_node_names
from slurm_ft.observe import story
from slurm_ft.observe.event_messages import EventContext, EventMessages
from slurm_ft.observe.event_text import describe_start
from slurm_ft.observe.incidents import Incident
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.routine_events import MilestoneFilter, is_initial_sync
from slurm_ft.observe.text import clean, pad, span, width

NODE_FAULTS = frozenset({Kind.RANK_FAILED, Kind.HOST_UNFIT, Kind.HOST_SLOW})
"""Events whose message also names the Kubernetes node."""
OF_PROGRAM = frozenset({Kind.PROGRESS, Kind.CHECKPOINT_ENDED, Kind.SAVE_ENDED})
"""Events that a replica of a Monarch job only passes on."""


class EventFormatter:
    """Formats events as lines with the seconds since the start, the replica if there are several, and a message.

    By default only milestones and incidents get a line; `verbose` adds routine events. In both modes, a commit gets a
    line only if it is the first of an attempt, fails for the first time, or succeeds on a retry.

    The statement of protection is wrapped to `columns`, if given. A job log keeps it on one line, for grep.
    """

    def __init__(self, verbose: bool = False, columns: int | None = None) -> None:
        self.start: float | None = None
        self._verbose = verbose
        self._columns = columns
        self._context = EventContext()
        self._messages = EventMessages(self._context, verbose)
        self._milestones = MilestoneFilter(self._context)
        self._starts: dict[int | None, str] = {}  # where each replica's current attempt has got its state
        self._statement: list[str] = []  # the last statement of protection

    @property
    def state(self) -> RunState:
        """The run as of the last event that was passed to `line`."""
        return self._context.state

    def resume(self, ledger: Ledger, t: float) -> None:
        """Prepares for the events from time `t` of the latest job in `ledger`."""
        if ledger.sessions:
            self.start = ledger.sessions[-1].started
            self._context.replica_count = len(ledger.state.replicas)
            self._context.roles = ledger.state.roles
            self._messages.skip_first_commits(ledger, t)

    def continue_from(self, ledger: Ledger, mid_job: bool) -> None:
        """Takes over what the events in `ledger` mean for later ones. With `mid_job`, these belong to its last job."""
        self._messages.take_lost_updates(ledger)
        if mid_job and not self._context.state.replicas:
            self._context.state = ledger.state
            self._context.is_protected = bool(ledger.protection and ledger.protection.get("protected"))

    def line(self, event: Event) -> str | None:
        """Returns the lines for an event, or None if the event is not shown."""
        starts_job = event.kind is Kind.RUN_STARTED and not event.data.get("relaunched")
        if self.start is None or starts_job:
            self.start = event.t
        before = self._context.state.replica_of(event)
        self._observe(event)
        texts = self._choose_texts(event, before)

        is_of_program = bool(self._context.roles) and event.kind in OF_PROGRAM
        prefix = self._prefix(event.t - self.start, None if is_of_program else event.replica)
        lines = [prefix + clean(text) for text in texts if text]
        if self._columns and event.kind is Kind.PROTECTION:
            lines = [self._wrap(line, self._columns) for line in lines]
        return "\n".join(lines) if lines else None

    def _observe(self, event: Event) -> None:
        self._messages.observe(event)
        self._context.observe(event)
        if event.kind is Kind.RUN_STARTED:
            self._statement = []
        elif event.kind is Kind.RANKS_STARTED:
            self._starts.pop(event.replica, None)
        elif event.kind is Kind.PHASE and event.data.get("phase") in RESUMED and not is_initial_sync(event.data):
            self._starts[event.replica] = describe_start(event.data)

    def _choose_texts(self, event: Event, before: Replica | None) -> list[str | None]:
        """Chooses between the event's own message and its news about an incident. `before` is its replica before it."""
        message = self._messages.describe(event)
        if message and event.kind in NODE_FAULTS:
            message = with_node_names(message, self._context.nodes)
        news = None if before is None else self._news(event, before)

        if self._verbose:
            texts = self._own_texts(event, message)
            message_has_news = bool(message) and self._has_failed_since(before)
            return texts if message_has_news else [*texts, news]
        if news:
            return [news]
        if message and self._milestones.admit(event):
            return self._own_texts(event, message)
        return []

    def _has_failed_since(self, before: Replica | None) -> bool:
        return before is not None and self._context.state.replicas[before.id].failures > before.failures

    def _own_texts(self, event: Event, message: str | None) -> list[str | None]:
        """Returns the message and the event's advice. Of a statement of protection, returns the changed lines."""
        if event.kind is not Kind.PROTECTION:
            return [message, str(event.data.get("advice", ""))]
        shown = self._statement
        self._statement = lines_of(event.data)
        return [line for line in self._statement if line not in shown]

    # Incidents

    def _news(self, event: Event, before: Replica) -> str | None:
        """Returns what the event adds to the story of its replica, if anything."""
        after = self._context.state.replicas[before.id]
        if event.kind is Kind.PROGRESSED and after.state is not before.state:
            return self._resumed(event, after)
        failure = after.failure
        if failure is None or failure is before.failure:
            return None
        incident = self._context.incidents.latest.get(before.id)
        if incident is None or incident.failure is not failure:
            return None
        if before.failure is None or before.failure.number != failure.number:
            return _new_failure(event, failure, incident)
        return self._revised_failure(event, before.failure, failure, incident)

    def _revised_failure(self, event: Event, known: Failure, revised: Failure, incident: Incident) -> str | None:
        if event.kind in (Kind.HANG_LOCATED, Kind.HANG_EXPLAINED):
            return None if self._verbose else str(event.data.get("what"))  # the event's own message is the same
        if revised.what != known.what:
            return f"the cause: {story.cause(incident)}"
        if revised.consequence != known.consequence:
            return story.consequence(incident)
        return None

    def _resumed(self, event: Event, replica: Replica) -> str | None:
        """Describes the first progress of an attempt, unless the replica has neither failed nor loaded a state."""
        start = self._starts.get(replica.id)
        if start is None and event.data.get("source"):
            start = describe_start(event.data)
        if not start and replica.failure is None:
            return None
        self._milestones.on_resumed(replica.id)

        news = f"training {start}" if start else "training again"
        incident = self._context.incidents.latest.get(replica.id)
        if incident is None or incident.relaunched_attempt != replica.attempt:
            return news
        if incident.recovery_seconds is not None:
            news += f", {span(incident.recovery_seconds)} after the failure"
        return news

    # Layout

    @property
    def indent(self) -> int:
        """The width of the columns that precede a message."""
        return width(self._prefix(0.0, None))

    def _prefix(self, seconds: float, replica: int | None) -> str:
        """Returns the columns before a message.

        Each line names its replica, because a column heading would be lost among the output of the ranks.
        """
        count = self._context.replica_count
        roles = self._context.roles
        prefix = pad(f"{seconds:.1f}s", 8, right=True)
        if count != 1:
            name = "" if replica is None else f"replica {replica}"
            widest = f"replica {max(0, count - 1)}"
            prefix += "  " + pad(name, len(widest))
        if roles:
            prefix += " " + pad(clean(role_of(roles, replica)), max(len(role) for role in roles))
        return f"{prefix}  "

    def _wrap(self, line: str, columns: int) -> str:
        indent = " " * self.indent
        return textwrap.fill(line, columns, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)


def _new_failure(event: Event, failure: Failure, incident: Incident) -> str:
    if failure.symptom:
        return failure.symptom
    news = story.cause(incident)
    if event.data.get("gpu") and not failure.refused:
        news += f", GPU {event.data['gpu']}"
    return news
