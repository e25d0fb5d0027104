"""The ledger's record of each job of a run, and of the attempts in it."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import zip_longest

from slurm_ft.core.events import Event, Kind, get_int, get_number, occurred_at
from slurm_ft.core.job_state import LeaveCause
from slurm_ft.core.move_state import Method
from slurm_ft.core.state import RANKS_RUN, RunState, State
from slurm_ft.observe.holdings import Holdings
from slurm_ft.observe.incidents import Vote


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
    """It has paused for a planned move or a leave, so all its work is kept."""
    leaves_as_planned: bool = False
    """A planned move or the leave of its job ends it, with or without its work."""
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
    first_step: int | None = None
    """The first training step that it has reported. Its first sample may be many steps later."""
    source: str | None = None
    """Where it has said that its state came from. "none" means that it has loaded no checkpoint."""
    continues_training: bool = False
    """The attempt before it has trained, and has not finished."""

    @property
    def final_votes(self) -> list[Vote]:
        """Its votes, without those that it has retried."""
        return [vote for vote, later in zip_longest(self.votes, self.votes[1:]) if later is None or not later.again]

    @property
    def starts_over(self) -> bool:
        """Whether it repeats all that the attempt before it has trained."""
        begins_with_first_step = self.source is None and self.first_step == 1
        return self.continues_training and (self.source == "none" or begins_with_first_step)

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

    def record_state_source(self, event: Event, previous: Attempt | None) -> None:
        """Records a heal, or that this attempt continues exactly where the `previous` one has ended."""
        source = event.data.get("source")
        step = get_int(event.data, "source_step")
        self.source = source or self.source
        if source == "peer":
            self.healed_at.add(step or 0)
        elif previous is not None:
            has_loaded_last_state = source == "jit" and previous.jit_step == step
            if source == "snapshot" or has_loaded_last_state:
                previous.checkpointed_at = previous.end

    def record_first_progress(self, event: Event, previous: Attempt | None) -> None:
        """Records that this attempt trains, and so from which checkpoint it continues the `previous` one."""
        self.record_progress(occurred_at(event))
        if previous is None:
            return
        self.source = self.source or event.data.get("source")
        self.continues_training = previous.first is not None and not previous.succeeded
        previous.is_continued = True
        if previous.checkpointed_at is None:
            previous.checkpointed_at = get_number(event.data, "saved")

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
    stopped: float | None = None
    """When a stop began that no failure has forced, such as the user's or that for the time limit."""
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
    min_replicas: int = 1
    holdings: Holdings = field(default_factory=Holdings)
    is_shared: bool = False
    """Whether `job_id` is an array, all of whose tasks are joined jobs."""
    handovers: list[float] = field(default_factory=list)
    """When a job of a shared run has begun to leave, or has passed on the head. Either may fail a vote."""

    def held_since(self, previous_end: float) -> float:
        """Returns when the session's first job got its nodes. A job of a shared run may wait long for the lease."""
        arrivals = [stay.started for stay in self.holdings.stays.values()] if self.is_shared else []
        return min(self.started, max(previous_end, min(arrivals, default=self.started)))

    @property
    def last_progress(self) -> float | None:
        return max((a.newest for a in self.attempts.values() if a.newest is not None), default=None)

    def dropped_batches(self) -> int:
        """Returns the number of batches that failed votes have discarded for good."""
        if self.retries_data:
            return 0
        dropped = 0
        for attempt in self.attempts.values():
            for vote in attempt.final_votes:
                if not vote.commits.committed and vote not in attempt.left_out:
                    dropped += vote.commits.lost
        return dropped

    def find_or_add_attempt(self, event: Event) -> Attempt | None:
        """Returns the attempt that an event refers to, creating it on RANKS_STARTED."""
        assert event.replica is not None
        number = get_int(event.data, "attempt")
        if number is None:
            return None
        key = (event.replica, number)
        if event.kind is Kind.RANKS_STARTED and key not in self.attempts:
            attempt = Attempt(event.replica, number, event.t)
            self.attempts[key] = self.running[event.replica] = attempt
        return self.attempts.get(key)

    def record_leave(self, state: RunState) -> None:
        """Marks the attempts of the jobs that are leaving. Slurm's SIGTERM may have ended them already."""
        for number, attempt in self.running.items():
            job = state.job_of(state.replicas[number])
            if job is not None and job.departure is not None and not job.is_lost:
                attempt.leaves_as_planned = True

    def record_handover(self, event: Event) -> None:
        is_leave = event.kind is Kind.JOB_LEAVING and event.data.get("cause") != LeaveCause.LOST
        is_move = event.kind is Kind.HEAD_STARTED and not event.data.get("silence")
        if self.ended is None and (is_leave or is_move):
            self.handovers.append(event.t)

    def end_stopped_attempt(self, before: RunState, event: Event, after: RunState) -> None:
        """Ends the replica's attempt if its ranks stopped running with this event, for any reason."""
        assert event.replica is not None
        old = before.replicas[event.replica]
        new = after.replicas[event.replica]
        if old.state not in RANKS_RUN or new.state in RANKS_RUN:
            return
        attempt = self.attempts.get((old.id, old.attempt))
        if attempt is None or attempt.end is not None:
            return
        attempt.end = occurred_at(event)
        attempt.succeeded = new.state is State.FINISHED
        move = after.moves.current
        if move and move.stopped and (move.replica, move.attempt) == (old.id, old.attempt):
            attempt.leaves_as_planned = True
            attempt.moved = move.method is not Method.RESTART
        elif old.paused_step is not None:
            attempt.moved = True
        has_trained = bool(attempt.votes or attempt.samples)
        if attempt.moved and has_trained:  # the pause is downtime, not lost work
            attempt.end = attempt.newest
