"""Accumulates a run's events into sessions (one per job), attempts, commits and incidents.

All views of a run are computed from its `Ledger`. It uses the controller's own transition function, so the two always
agree on the state. Malformed events are skipped: a damaged line, or one from a newer slurm-ft, must not crash a reader.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from slurm_ft.core import notes
from slurm_ft.core.checkpoints import Index
from slurm_ft.core.commits import from_event, from_record, join_commits, join_records
from slurm_ft.core.events import Event, Kind, get_int, occurred_at
from slurm_ft.core.jit import JitIndex
from slurm_ft.core.job_state import LeaveCause
from slurm_ft.core.loss_curve import LossCurve
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.state import RunState, State
from slurm_ft.core.transitions import observe
from slurm_ft.errors import EXIT_DONE, EXIT_TRY_AGAIN, STOP_CODES
from slurm_ft.observe.incident_tracker import IncidentTracker
from slurm_ft.observe.incidents import NOT_RESUMED, Vote
from slurm_ft.observe.lost_updates import LostUpdateCounter
from slurm_ft.observe.pace import StepPace
from slurm_ft.observe.sessions import Attempt, SessionLedger
from slurm_ft.observe.transfers import Transfers
from slurm_ft.observe.work import Skipped, TitanCount, Work, WorkCounter
from slurm_ft.run_folder.event_log import Follower, fold_cached
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import relocated

MALFORMED = (KeyError, ValueError, TypeError, AttributeError, OverflowError)
"""What applying a malformed event may raise."""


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
        self.most_tokens = 0
        """The highest count of tokens in the model so far."""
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
        self.rollbacks: list[Event] = []
        self.take(events)

    @property
    def work(self) -> Work:
        is_undisturbed = self.state.ended == 0 and len(self.sessions) == 1 and not self.incidents.all
        return self.counter.total(is_undisturbed and not self.rollbacks, self.left_out_batches)

    @property
    def left_out_batches(self) -> int:
        """The batches of the steps so far that rollbacks have left without an update."""
        newest = self.counter.newest
        if not self.rollbacks or newest is None:
            return 0
        reached = max(newest.last + 1, newest.train[1] if newest.train else 0)
        skipped = (range(each.first, min(each.skipped.stop, reached + 1)) for each in self.checkpoints.rollbacks)
        return len(set().union(*skipped)) * self.sessions[-1].replicas

    @property
    def has_failed(self) -> bool:
        """Whether the run has had an incident or a rollback, or has lost a job without notice."""
        has_lost_job = any(session.ended is None and session.stopped is None for session in self.sessions[:-1])
        return bool(self.incidents.all or self.rollbacks) or has_lost_job

    @property
    def skipped(self) -> Skipped | None:
        """The batches that are not in the model, or None if nothing was committed."""
        work = self.work
        if not work.planned_batches:
            return None
        rejected = sum(self.counter.rejected.values())
        absent = max(0, work.planned_batches - work.batches - rejected - self.left_out_batches)
        if self.counter.titan_count is not None:  # `titan` repeats the batches of a failed step
            return Skipped(work.batches, absent, rejected)
        dropped = sum(session.dropped_batches() for session in self.sessions)
        return Skipped(work.batches, absent, rejected + dropped)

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
        elif event.kind is Kind.ROLLED_BACK:
            self.rollbacks.append(event)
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
        session.is_shared = bool(self.state.array)
        session.requeues = get_int(event.data, "restart") or 0
        session.min_replicas = get_int(event.data, "min_replicas") or 1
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
        if session.stopped is None and self._is_planned_stop(before, event):
            session.stopped = event.t
        if event.kind is Kind.RUN_ENDED and session.ended is None:
            session.end_reason = self.end_reason
            session.ended = event.t
            session.code = self.state.ended
        elif notes.topic(event) is notes.Topic.RESUME:
            session.resume_notes.append(notes.text_of(event))
        elif event.kind is Kind.JOB_LEAVING:
            session.record_leave(self.state)
        if session.is_shared:
            session.record_handover(event)
        session.holdings.observe(event, self.state)
        votes: Sequence[Vote] = ()
        if event.kind is Kind.COMMITS:
            votes = self._record_commits(session, event)
        elif event.replica in range(len(self.state.replicas)):
            votes = self._record_replica(session, before, event)
        elif event.kind in (Kind.NOTE, Kind.ROLLED_BACK):
            self.training.replay(event)
        self.incidents.add(before, event, self.state, occurred_at(event), votes)
        if votes or event.kind in (Kind.PROGRESS, Kind.BATCHES, Kind.RUN_ENDED):
            self.most_tokens = max(self.most_tokens, self.work.tokens)

    def _is_planned_stop(self, before: RunState, event: Event) -> bool:
        """Returns whether an event begins to end an unfinished run, although no failure forces that."""
        if event.kind is Kind.STOP_REQUESTED and not before.is_mesh:  # a mesh records one after lost nodes, too
            is_resumable = self.state.stop_code in (EXIT_TRY_AGAIN, *STOP_CODES)
            is_forced = self.state.giving_up and not _do_all_jobs_leave(self.state)
            return is_resumable and not before.stop and not is_forced
        if event.kind is Kind.RUN_ENDED and self.state.ended != EXIT_DONE:
            return not any(incident.outcome in (*NOT_RESUMED, "parted") for incident in self.incidents.of_job)
        return False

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
        self.counter.tokens.record_vote(vote)
        if attempts and vote.commits.committed:
            takes_over = bool(session.exact_data) and self._has_absent_replica()
            self.counter.count_commit(vote, attempts, session, takes_over)

    def _has_absent_replica(self) -> bool:
        return any(replica.state is not State.TRAINING for replica in self.state.replicas)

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
        attempt = session.find_or_add_attempt(event)
        if event.kind is Kind.COMMIT:
            return [self._record_commit(session, attempt, event)]
        if event.kind is Kind.DATA_MODE:
            session.exact_data = data.get("exact") is True
            session.retries_data = session.exact_data or data.get("retries") is True
            if (step := get_int(data, "skipped_step")) is not None:
                self.counter.reject(step, session.replicas)
        elif attempt is not None:
            self._record_in_attempt(session, attempt, event)
        session.end_stopped_attempt(before, event, self.state)
        return ()

    def _record_in_attempt(self, session: SessionLedger, attempt: Attempt, event: Event) -> None:
        if event.kind is Kind.PROGRESSED:
            attempt.record_first_progress(event, self._previous(attempt))
        elif event.kind is Kind.PROGRESS:
            self._record_sample(session, attempt, event)
        elif event.kind is Kind.PHASE:
            attempt.record_state_source(event, self._previous(attempt))
        elif event.kind is Kind.JIT_ENDED and event.data.get("complete"):
            attempt.jit_step = get_int(event.data, "step")
        elif event.kind is Kind.BATCHES and attempt.votes:
            self.counter.adopt(TitanCount.from_event(event), attempt.votes[-1].commits.last, session.replicas)

    def _record_sample(self, session: SessionLedger, attempt: Attempt, event: Event) -> None:
        replica = attempt.replica
        at = occurred_at(event)
        attempt.record_progress(at)
        if self.training.of(replica).member and not attempt.votes:  # it stands for all that start together
            for peer in session.running.values():
                peer.first = peer.first or at
        if tokens := get_int(event.data, "tokens"):
            self.counter.tokens.record_progress(replica, tokens)
        step = get_int(event.data, "step")
        if step is not None:
            attempt.samples.append((at, step))
            attempt.first_step = get_int(event.data, "first_step")

    def _record_commit(self, session: SessionLedger, attempt: Attempt | None, event: Event) -> Vote:
        assert event.replica is not None
        commits = from_event(event)
        follows_heal = attempt is not None and not attempt.left_out.isdisjoint(attempt.votes[-1:])
        if follows_heal and self.counter.newest and commits.lost == self.counter.newest.lost + 1:
            commits = replace(commits, lost=commits.lost - 1)  # the jump to the donor's step was no training step
        vote = Vote((event.replica,), commits, event.data.get("again") is True)
        self._record_vote(session, vote, [attempt] if attempt else [])
        return vote


def _do_all_jobs_leave(state: RunState) -> bool:
    """Returns whether the last jobs of a shared run are leaving it, and none of them because of a failure."""
    causes = [job.departure.cause if job.departure else None for job in state.joined_jobs]
    return bool(state.array and causes) and not {None, LeaveCause.LOST}.intersection(causes)


def read(paths: RunPaths) -> tuple[Ledger, Follower]:
    """Returns the run's ledger and a follower positioned after the last event read."""
    return fold_cached(Ledger(), paths.events, paths.ledger)


def ledger_of(paths: RunPaths) -> Ledger:
    return read(paths)[0]
