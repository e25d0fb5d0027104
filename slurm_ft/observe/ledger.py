"""Accumulates a run's events into sessions (one per job), attempts, commits and incidents.

All views of a run are computed from its `Ledger`. It uses the controller's own transition function, so the two always
agree on the state. Malformed events are skipped: a damaged line, or one from a newer slurm-ft, must not crash a reader.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import zip_longest
from typing import Any

from slurm_ft.core import notes
from slurm_ft.core.checkpoints import Index
from slurm_ft.core.commits import from_event, from_record, join_commits, join_records
from slurm_ft.core.events import Event, Kind, get_int, get_number, occurred_at
from slurm_ft.core.jit import JitIndex
from slurm_ft.core.loss_curve import LossCurve
from slurm_ft.core.move_state import Method
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.state import RANKS_RUN, RunState, State
from slurm_ft.core.transitions import observe
from slurm_ft.observe.incident_tracker import IncidentTracker
from slurm_ft.observe.incidents import Vote
from slurm_ft.observe.lost_updates import LostUpdateCounter
from slurm_ft.observe.pace import StepPace
from slurm_ft.observe.transfers import Transfers
from slurm_ft.observe.work import Skipped, Work, WorkCounter
from slurm_ft.run_folder.event_log import Follower, fold_cached
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import relocated

MALFORMED = (KeyError, ValueError, TypeError, AttributeError, OverflowError)
"""What applying a malformed event may raise."""


@dataclass
class Attempt:
    """One start of a replica's ranks.

    `first` and `newest` are the times of its first and latest progress, and `end` is when it failed or exited.
    `samples` holds (time, training step) pairs.
    """

    replica: int
    number: int
    started: float
    first: float | None = None
    newest: float | None = None
    end: float | None = None
    succeeded: bool = False
    moved: bool = False
    """A planned move has taken over all its work."""
    healed_at: set[int] = field(default_factory=set)
    """The sync steps in which it received a peer's state."""
    left_out: set[Vote] = field(default_factory=set)
    """The votes to whose first sync step it has contributed nothing, because it was being healed."""
    checkpointed_at: float | None = None
    """When the checkpoint that the next attempt resumed from was written. Work before this time was not lost."""
    jit_step: int | None = None
    """The training step of the just-in-time checkpoint that it wrote when it ended."""
    is_continued: bool = False
    """The next attempt has trained, so it is known where that has resumed."""
    votes: list[Vote] = field(default_factory=list)
    samples: list[tuple[float, int]] = field(default_factory=list)

    @property
    def final_votes(self) -> list[Vote]:
        """Its votes, without those that it has retried."""
        return [vote for vote, later in zip_longest(self.votes, self.votes[1:]) if later is None or not later.again]

    def record_progress(self, began: float, ended: float | None = None) -> None:
        ended = began if ended is None else ended
        if self.first is None or began < self.first:
            self.first = began
        if self.newest is None or ended > self.newest:
            self.newest = ended

    def record_vote(self, vote: Vote) -> None:
        commits = vote.commits
        if self._was_being_healed(vote):
            self.left_out.add(vote)
        self.record_progress(commits.began, commits.ended)
        self.votes.append(vote)

    def _was_being_healed(self, vote: Vote) -> bool:
        """Returns whether a heal has kept it from contributing to the first sync step of a new vote."""
        commits = vote.commits
        if commits.first not in self.healed_at:
            return False
        has_voted_on_step = bool(self.votes) and self.votes[-1].commits.first == commits.first
        if has_voted_on_step and not vote.again:  # it has trained since the heal
            return False
        only_initializes = commits.first == 0 and (self.number == 1 or commits.lost > 1)
        return not only_initializes

    def up_since(self, uses_torchft: bool) -> float | None:
        """Returns when the attempt's downtime has ended, or None.

        Steps before its first commit count only if that commit has kept them.
        """
        vote = next((vote for vote in self.votes if vote.commits.committed), None)
        if vote is None:
            has_not_rejoined = uses_torchft and self.number > 1
            return None if has_not_rejoined else self.first
        was_healed = any(0 < step <= vote.commits.first for step in self.healed_at)
        if was_healed or vote in self.left_out:
            return vote.commits.began
        return self.first


@dataclass
class SessionLedger:
    """The part of a run that took place in one Slurm job. `last` is the time of its latest event."""

    started: float
    last: float
    replicas: int
    attempts: dict[tuple[int, int], Attempt] = field(default_factory=dict)
    running: dict[int, Attempt] = field(default_factory=dict)
    """The latest attempt of each replica."""
    ended: float | None = None
    code: int | None = None
    job_id: str = ""
    requeues: int = 0
    restarts: int | None = None
    """None in the latest job, whose count is in the run's state."""
    end_reason: str = ""
    resume_notes: list[str] = field(default_factory=list)
    exact_data: bool | None = None
    """Whether failures skip no data. None unless the program has reported that it commits every training step."""
    retries_data: bool = False
    """Whether the batches of a failed step are trained again."""

    @property
    def last_progress(self) -> float | None:
        return max((a.newest for a in self.attempts.values() if a.newest is not None), default=None)


class Ledger:
    """The history and current state of a run, computed from its events."""

    def __init__(self, events: Iterable[Event] = ()) -> None:
        self.state = RunState()
        self.run_info: dict[str, Any] = {}
        self.began: float | None = None
        self.last: float | None = None
        self.end_reason = ""
        self.sessions: list[SessionLedger] = []
        self.training = RunProgress()
        self.counter = WorkCounter()
        self.incidents = IncidentTracker()
        self.loss = LossCurve()
        self.pace = StepPace()
        self.lost_updates = LostUpdateCounter()
        self.checkpoints = Index()
        self.jit = JitIndex()
        self.last_save: Event | None = None
        """The end of the latest session's last checkpoint request."""
        self.protection: dict[str, Any] | None = None
        """The latest statement of protection, of any session."""
        self.earlier_warnings: list[str] = []
        """Those of a Monarch run's earlier jobs. They are the only record of actors that failed without a restart."""
        self.transfers = Transfers()
        self.moves: list[Event] = []
        """The end of each completed move."""
        self.take(events)

    @property
    def work(self) -> Work:
        is_undisturbed = self.state.ended == 0 and len(self.sessions) == 1 and not self.incidents.all
        return self.counter.total(is_undisturbed)

    @property
    def skipped(self) -> Skipped | None:
        """The batches that are not in the model, or None if nothing was committed."""
        work = self.work
        if not work.planned_batches:
            return None
        rejected = sum(self.counter.rejected.values())
        absent = max(0, work.planned_batches - work.batches - rejected)
        return Skipped(work.batches, absent, rejected + self._dropped_batches())

    def _dropped_batches(self) -> int:
        """Returns the number of batches that failed votes have discarded for good."""
        dropped = 0
        for session in self.sessions:
            if session.retries_data or self.counter.own_count:  # those repeat the batches of a failed step
                continue
            for attempt in session.attempts.values():
                for vote in attempt.final_votes:
                    if not vote.commits.committed and vote not in attempt.left_out:
                        dropped += vote.commits.lost
        return dropped

    def catch_up(self, log: Follower) -> None:
        """Applies the events that were appended to the log since the last read."""
        self.take(log.stream())

    def take(self, events: Iterable[Event]) -> None:
        """Applies events in order, merging consecutive commits."""
        for event in join_records(join_commits(map(self._observe_unmerged, events))):
            self.add(event)

    def _observe_unmerged(self, event: Event) -> Event:
        """Feeds the parts that must see events before merging, which reduces a week without failures to one event."""
        self.pace.observe(event)
        self.lost_updates.observe(event)
        return self.loss.observe(event)

    def attempts_before(self, t: float) -> list[tuple[int, int]]:
        """Returns (replica, attempt) for each attempt of the latest session that started before `t`."""
        return [name for name, attempt in self.sessions[-1].attempts.items() if attempt.started < t]

    def add(self, event: Event) -> None:
        before = self.state
        try:
            if event.kind is not Kind.QUORUM or not before.uses_torchft:  # skip frequent events that have no effect
                self.state = observe(before, event)
            if event.kind in Index.KINDS:
                self.checkpoints.observe(event)
            self.jit.observe(event)
        except MALFORMED:
            return
        self.last = event.t if self.last is None else max(self.last, event.t)
        if event.kind is Kind.RUN_STARTED:
            self._new_session(before, event)
        elif event.kind is Kind.HEAD_STARTED and self.sessions:
            self.run_info["head_host"] = event.data.get("host", "")
        elif event.kind is Kind.RUN_ENDED:
            self.end_reason = str(event.data.get("why", ""))
        elif event.kind is Kind.SAVE_ENDED:
            self.last_save = event
        elif event.kind is Kind.PROTECTION:
            self.protection = dict(event.data)
        elif event.kind is Kind.TRANSFER:
            self.transfers.add(event)
        elif event.kind is Kind.MOVE_ENDED and event.data.get("spares") and not event.data.get("error"):
            self.moves.append(event)
        if self.sessions:
            self._record(before, event)

    def _new_session(self, before: RunState, event: Event) -> None:
        if self.sessions:
            self.sessions[-1].restarts = sum(len(replica.restarts) for replica in before.replicas)
        if before.roles:
            self.earlier_warnings += self.training.warnings.values()
        if self.began is None:
            self.began = event.t
        if folder := event.data.get("folder"):
            self.checkpoints.rename(lambda path: relocated(path, self.run_info.get("folder", ""), folder))
        self.run_info = dict(event.data)
        self.end_reason = ""
        self.last_save = None
        job_id = str(event.data.get("job_id", ""))
        self.incidents.job_started(job_id)
        session = SessionLedger(event.t, event.t, len(self.state.replicas), job_id=job_id)
        session.requeues = get_int(event.data, "restart") or 0
        if self.sessions and event.data.get("relaunched"):  # the same job, which had not trained yet
            abandoned = self.sessions.pop()
            session.started = abandoned.started
            session.resume_notes = abandoned.resume_notes
        self.sessions.append(session)
        self.training = RunProgress()

    def _record(self, before: RunState, event: Event) -> None:
        session = self.sessions[-1]
        # HEAD_STARTED precedes its job's RUN_STARTED. It must not extend the previous job by the time in the queue.
        if session.ended is None and event.kind is not Kind.HEAD_STARTED:
            session.last = max(session.last, event.t)
        if event.kind is Kind.RUN_ENDED and session.ended is None:
            session.end_reason = self.end_reason
            session.ended = event.t
            session.code = self.state.ended
        elif notes.topic(event) is notes.Topic.RESUME:
            session.resume_notes.append(notes.text_of(event))
        votes: Sequence[Vote] = ()
        if event.kind is Kind.COMMITS:
            votes = self._record_commits(session, event)
        elif event.replica in range(len(self.state.replicas)):
            votes = self._record_replica(session, before, event)
        elif event.kind is Kind.NOTE:
            self.training.replay(event)
        self.incidents.add(before, event, self.state, occurred_at(event), votes)
        if votes or event.kind in (Kind.PROGRESS, Kind.BATCHES, Kind.RUN_ENDED):
            self.counter.most_tokens = max(self.counter.most_tokens, self.work.tokens)

    def _record_commits(self, session: SessionLedger, event: Event) -> list[Vote]:
        """Records a COMMITS event, which summarizes many sync steps of many replicas."""
        self.training.replay(event)
        votes = [Vote(replicas, commits) for replicas, commits in from_record(event)]
        for vote in votes:
            attempts = [session.running[number] for number in vote.replicas if number in session.running]
            self._record_vote(session, vote, attempts)
        return votes

    def _record_vote(self, session: SessionLedger, vote: Vote, attempts: Sequence[Attempt]) -> None:
        """Adds a vote to the attempts that took part in it, and counts its work if it has committed."""
        for attempt in attempts:
            attempt.record_vote(vote)
        if vote.commits.tokens:
            self.counter.reported |= dict.fromkeys(vote.replicas, vote.commits.tokens)
        if attempts and vote.commits.committed:
            self._count_work(session, vote, attempts)

    def _count_work(self, session: SessionLedger, vote: Vote, attempts: Sequence[Attempt]) -> None:
        left_out = sum(vote in attempt.left_out for attempt in attempts)
        self.counter.follow(vote, max(attempt.started for attempt in attempts))
        self.counter.add(vote, left_out, session.replicas, bool(session.exact_data))
        last_two = attempts[0].votes[-2:]
        if len(attempts[0].votes) == 2 and not attempts[0].left_out:  # the first votes are logged for each replica
            self.counter.complete(last_two[0], vote.commits.lost)
        takes_over = session.exact_data and any(replica.state is not State.TRAINING for replica in self.state.replicas)
        if attempts[0].left_out.isdisjoint(last_two) and not takes_over:
            self.counter.sample(last_two[0], vote)

    def _previous(self, attempt: Attempt) -> Attempt | None:
        """Returns the replica's attempt before this one, which may belong to an earlier job."""
        key = attempt.replica, attempt.number - 1
        for session in reversed(self.sessions):
            if key in session.attempts:
                return session.attempts[key]
        return None

    def _record_replica(self, session: SessionLedger, before: RunState, event: Event) -> Sequence[Vote]:
        """Records an event of one replica. Returns the vote that it reports, if any."""
        data = event.data
        self.training.replay(event)
        attempt = self._find_or_add_attempt(session, event)
        if event.kind is Kind.COMMIT:
            return [self._record_commit(session, attempt, event)]
        if event.kind is Kind.DATA_MODE:
            session.exact_data = data.get("exact") is True
            session.retries_data = session.exact_data or data.get("retries") is True
            if (step := get_int(data, "skipped_step")) is not None:
                self.counter.rejected[step] = session.replicas
        elif attempt is not None:
            self._record_in_attempt(session, attempt, event)
        self._end_attempt(session, before, event)
        return ()

    def _record_in_attempt(self, session: SessionLedger, attempt: Attempt, event: Event) -> None:
        if event.kind is Kind.PROGRESSED:
            self._record_first_progress(attempt, event)
        elif event.kind is Kind.PROGRESS:
            self._record_sample(session, attempt, event)
        elif event.kind is Kind.PHASE:
            self._record_state_source(attempt, event)
        elif event.kind is Kind.JIT_ENDED and event.data.get("complete"):
            attempt.jit_step = get_int(event.data, "step")
        elif event.kind is Kind.BATCHES and attempt.votes:
            self.counter.correct(event, attempt.votes[-1].commits.last, session.replicas)

    def _record_first_progress(self, attempt: Attempt, event: Event) -> None:
        attempt.record_progress(occurred_at(event))
        previous = self._previous(attempt)
        if previous is None:
            return
        previous.is_continued = True
        if previous.checkpointed_at is None:
            previous.checkpointed_at = get_number(event.data, "saved")

    def _record_sample(self, session: SessionLedger, attempt: Attempt, event: Event) -> None:
        replica = attempt.replica
        at = occurred_at(event)
        attempt.record_progress(at)
        if self.training.of(replica).member and not attempt.votes:  # it stands for all that start together
            for peer in session.running.values():
                peer.first = peer.first or at
        if tokens := get_int(event.data, "tokens"):
            self.counter.reported[replica] = tokens
            self.counter.most_reported[replica] = max(tokens, self.counter.most_reported[replica])
        step = get_int(event.data, "step")
        if step is not None:
            attempt.samples.append((at, step))

    def _record_state_source(self, attempt: Attempt, event: Event) -> None:
        """Records a heal, or that an attempt continues exactly where the previous one has ended."""
        source = event.data.get("source")
        step = get_int(event.data, "source_step")
        if source == "peer":
            attempt.healed_at.add(step or 0)
        elif source in ("jit", "snapshot"):
            previous = self._previous(attempt)
            if previous is None:
                return
            if source == "snapshot" or previous.jit_step == step:
                previous.checkpointed_at = previous.end

    def _find_or_add_attempt(self, session: SessionLedger, event: Event) -> Attempt | None:
        """Returns the attempt that an event refers to, creating it on RANKS_STARTED."""
        assert event.replica is not None
        number = get_int(event.data, "attempt")
        if number is None:
            return None
        key = (event.replica, number)
        if event.kind is Kind.RANKS_STARTED and key not in session.attempts:
            attempt = Attempt(event.replica, number, event.t)
            session.attempts[key] = session.running[event.replica] = attempt
        return session.attempts.get(key)

    def _record_commit(self, session: SessionLedger, attempt: Attempt | None, event: Event) -> Vote:
        assert event.replica is not None
        commits = from_event(event)
        follows_heal = attempt is not None and not attempt.left_out.isdisjoint(attempt.votes[-1:])
        if follows_heal and self.counter.newest and commits.lost == self.counter.newest.lost + 1:
            commits = replace(commits, lost=commits.lost - 1)  # the jump to the donor's step was no training step
        vote = Vote((event.replica,), commits, event.data.get("again") is True)
        self._record_vote(session, vote, [attempt] if attempt else [])
        return vote

    def _end_attempt(self, session: SessionLedger, before: RunState, event: Event) -> None:
        """Ends the replica's attempt if its ranks stopped running with this event, for any reason."""
        assert event.replica is not None
        old = before.replicas[event.replica]
        new = self.state.replicas[event.replica]
        if old.state not in RANKS_RUN or new.state in RANKS_RUN:
            return
        attempt = session.attempts.get((old.id, old.attempt))
        if attempt is None or attempt.end is not None:
            return
        attempt.end = occurred_at(event)
        attempt.succeeded = new.state is State.FINISHED
        move = self.state.moves.current
        if move and move.stopped and (move.replica, move.attempt) == (old.id, old.attempt):
            attempt.moved = move.method is not Method.RESTART
        has_trained = bool(attempt.votes or attempt.samples)
        if attempt.moved and has_trained:  # the pause is downtime, not lost work
            attempt.end = attempt.newest


def read(paths: RunPaths) -> tuple[Ledger, Follower]:
    """Returns the run's ledger and a follower positioned after the last event read."""
    return fold_cached(Ledger(), paths.events, paths.ledger)


def ledger_of(paths: RunPaths) -> Ledger:
    return read(paths)[0]
