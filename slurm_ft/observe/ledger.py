"""What the events of a run say about every session, attempt, step and incident.

All that is shown about a run is computed from its `Ledger`, which takes one event after the other. States come from
the controller's own `observe`, so that a reader and the controller never disagree. An event with missing or odd fields
is passed over: a damaged line, or one of a newer slurm-ft, must not end a reader.

An `Incident` is one failure of one replica, where `observe` counts one: ranks that were stopped on purpose have none.
Only what was measured is in it: a script without torchft has no quorum to join, and is well with its first progress.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from slurm_ft.core.checkpoints import Index
from slurm_ft.core.commits import from_event, from_record, join_commits, join_records
from slurm_ft.core.events import Event, Kind, get_int, get_number, occurred_at
from slurm_ft.core.loss_curve import LossCurve
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.state import RANKS_RUN, RunState, State
from slurm_ft.core.transitions import observe
from slurm_ft.event_log import Follower, fold_cached
from slurm_ft.observe.incidents import IncidentTracker, Vote
from slurm_ft.paths import RunPaths


@dataclass
class Attempt:
    """One start of a replica's ranks. `first` and `newest` are its first and newest signs of progress, `end` is
    when it failed or ended."""

    replica: int
    number: int
    started: float
    rung: str = ""
    first: float | None = None
    newest: float | None = None
    end: float | None = None
    ended_well: bool = False
    kept_until: float | None = None
    """What it did until then lasts: the next attempt went on from a checkpoint of this age."""
    votes: list[Vote] = field(default_factory=list)
    samples: list[tuple[float, int]] = field(default_factory=list)

    def saw_progress(self, began: float, ended: float | None = None) -> None:
        ended = began if ended is None else ended
        if self.first is None or began < self.first:
            self.first = began
        if self.newest is None or ended > self.newest:
            self.newest = ended


@dataclass
class SessionLedger:
    """One Slurm job's share of a run. `last` is the time of its newest event."""

    started: float
    last: float
    replicas: int
    attempts: dict[tuple[int, int], Attempt] = field(default_factory=dict)
    running: dict[int, Attempt] = field(default_factory=dict)
    """The newest attempt of each replica."""
    ended: float | None = None
    code: int | None = None
    job_id: str = ""
    resume_notes: list[str] = field(default_factory=list)

    @property
    def last_progress(self) -> float | None:
        return max((a.newest for a in self.attempts.values() if a.newest is not None), default=None)


class Ledger:
    """Everything the events of a run tell, and the state that they lead to."""

    def __init__(self, events: Iterable[Event] = ()) -> None:
        self.state = RunState()
        self.run_info: dict[str, Any] = {}
        self.began: float | None = None
        self.last: float | None = None
        self.end_reason = ""
        self.sessions: list[SessionLedger] = []
        self.training = RunProgress()
        self.tokens: dict[int, int] = {}
        self.incidents = IncidentTracker()
        self.loss = LossCurve()
        self.checkpoints = Index()
        self.take(events)

    def catch_up(self, log: Follower) -> None:
        """Take in what the log has more by now."""
        self.take(log.stream())

    def take(self, events: Iterable[Event]) -> None:
        """Take in these events, in order."""
        for event in join_records(join_commits(map(self.loss.observe, events))):  # joined, a calm week has one mean
            self.add(event)

    def begun_before(self, t: float) -> list[tuple[int, int]]:
        """The attempts of the last session that had begun by then: replica and number."""
        return [name for name, attempt in self.sessions[-1].attempts.items() if attempt.started < t]

    def add(self, event: Event) -> None:
        before = self.state
        try:
            if event.kind is not Kind.QUORUM or not before.collective:  # much of a long log, and changes nothing
                self.state = observe(before, event)
            if event.kind in Index.KINDS:
                self.checkpoints.observe(event)
        except (KeyError, ValueError, TypeError, AttributeError, OverflowError):
            return
        self.last = event.t if self.last is None else max(self.last, event.t)
        if event.kind is Kind.RUN_STARTED:
            self._new_session(event)
        elif event.kind is Kind.HEAD_STARTED and self.sessions:
            self.run_info["head_host"] = event.data.get("host", "")
        elif event.kind is Kind.RUN_ENDED:
            self.end_reason = str(event.data.get("why", ""))
        if self.sessions:
            self._note(before, event)

    def _new_session(self, event: Event) -> None:
        self.incidents.session_ended(event.t)
        self.began = event.t if self.began is None else self.began
        self.run_info = dict(event.data)
        self.end_reason = ""
        job_id = str(event.data.get("job_id", ""))
        self.sessions.append(SessionLedger(event.t, event.t, len(self.state.replicas), job_id=job_id))
        self.training = RunProgress()

    def _note(self, before: RunState, event: Event) -> None:
        session = self.sessions[-1]
        session.last = max(session.last, event.t)
        if event.kind is Kind.RUN_ENDED:
            session.ended, session.code = event.t, self.state.ended
        elif event.kind is Kind.NOTE and event.data.get("resume"):
            session.resume_notes.append(str(event.data.get("text", "")))
        votes: Sequence[Vote] = ()
        if event.kind is Kind.COMMITS:
            votes = self._commits(session, event)
        elif event.replica in range(len(self.state.replicas)):
            votes = self._note_replica(session, before, event)
        elif event.kind is Kind.NOTE:
            self.training.replay(event)
        self.incidents.add(before, event, self.state, occurred_at(event), votes)

    def _commits(self, session: SessionLedger, event: Event) -> list[Vote]:
        """What replicas did while all went well."""
        self.training.replay(event)
        votes = [Vote(replicas, told) for replicas, told in from_record(event)]
        for vote in votes:
            began, ended, tokens = vote.commits.began, vote.commits.ended, vote.commits.tokens or 0
            for replica in vote.replicas:
                if tokens > self.tokens.get(replica, 0):
                    self.tokens[replica] = tokens
                if attempt := session.running.get(replica):
                    attempt.saw_progress(began, ended)
                    attempt.votes.append(vote)
        return votes

    def _note_replica(self, session: SessionLedger, before: RunState, event: Event) -> Sequence[Vote]:
        assert event.replica is not None
        data, kind = event.data, event.kind
        self.training.replay(event)
        self.tokens[event.replica] = max(get_int(data, "tokens") or 0, self.tokens.get(event.replica, 0))
        attempt = self._attempt(session, event)
        if kind is Kind.PROGRESSED and attempt:
            attempt.saw_progress(occurred_at(event))
            before_it = session.attempts.get((event.replica, attempt.number - 1))
            if before_it is not None:
                before_it.kept_until = get_number(data, "saved")
        elif kind is Kind.PROGRESS and attempt:
            attempt.saw_progress(occurred_at(event))
            if (step := get_int(data, "step")) is not None:
                attempt.samples.append((occurred_at(event), step))
        elif kind is Kind.COMMIT:
            return [self._commit(attempt, event)]
        self._end_attempt(session, before, event)
        return ()

    def _attempt(self, session: SessionLedger, event: Event) -> Attempt | None:
        """The attempt that an event speaks of; `ranks_started` begins it."""
        assert event.replica is not None
        which = get_int(event.data, "attempt")
        if which is None:
            return None
        key = (event.replica, which)
        if event.kind is Kind.RANKS_STARTED and key not in session.attempts:
            begun = Attempt(event.replica, which, event.t, str(event.data.get("rung", "")))
            session.attempts[key] = session.running[event.replica] = begun
        return session.attempts.get(key)

    def _commit(self, attempt: Attempt | None, event: Event) -> Vote:
        assert event.replica is not None
        told = from_event(event)
        vote = Vote((event.replica,), told, event.data.get("again") is True)
        if attempt is not None:
            attempt.saw_progress(told.began)
            attempt.votes.append(vote)
        return vote

    def _end_attempt(self, session: SessionLedger, before: RunState, event: Event) -> None:
        """An attempt ends when its replica stops running ranks, however that came."""
        assert event.replica is not None
        was, now = before.replicas[event.replica], self.state.replicas[event.replica]
        if was.state in RANKS_RUN and now.state not in RANKS_RUN:
            attempt = session.attempts.get((was.id, was.attempt))
            if attempt is not None and attempt.end is None:
                attempt.end = occurred_at(event)
                attempt.ended_well = now.state is State.FINISHED


def read(paths: RunPaths) -> tuple[Ledger, Follower]:
    """The ledger of a run so far, and what reads on."""
    return fold_cached(Ledger(), paths.events, paths.ledger)


def ledger_of(paths: RunPaths) -> Ledger:
    return read(paths)[0]
