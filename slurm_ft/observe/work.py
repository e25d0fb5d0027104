"""Counts the work that has reached the model, once, across heals, rollbacks and jobs. All views use this count.

The unit is a batch: what one replica trains in one training step. A commit adds the batches of the replicas that have
contributed to it, and a rollback takes them back. The replicas' token counters cannot simply be added, because a heal
copies the donor's or starts again at zero. They only tell the size of a batch.

`titan` keeps an exact count with its weights. It reports that with each new quorum, and the commits continue from it.
Its tokens include padding and batches with a non-finite gradient. For another loop with torchft, the count may be off
by one sync interval of a replica at each start or failure.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from slurm_ft.core.commits import Commits
from slurm_ft.core.events import Event, get_int
from slurm_ft.observe.incidents import Vote
from slurm_ft.observe.sessions import Attempt, SessionLedger
from slurm_ft.observe.work_tally import BatchCount
from slurm_ft.observe.work_tokens import ProgramTokens


@dataclass
class Skipped:
    """Numbers of batches. A batch is what one replica trains in one training step.

    Attributes:
        trained: Batches that are in the model.
        absent: Batches of replicas that were down or being healed.
        failed: Batches of steps that were rejected and not retried.
    """

    trained: int = 0
    absent: int = 0
    failed: int = 0

    @property
    def total(self) -> int:
        """All skipped batches."""
        return self.absent + self.failed

    def describe(self) -> str:
        """Returns the line for `slurm-ft report`."""
        return f"skipped data: {self.absent} replica batches of absent replicas, {self.failed} in failed steps"


@dataclass(frozen=True)
class Work:
    """What the model was trained on, and what it would have been trained on up to the same step without failures.

    Attributes:
        tokens: The tokens in the model, or 0 if the program reports none.
        planned_tokens: The tokens without failures.
        batches: The replica batches in the model, or 0 without torchft.
        planned_batches: The training steps times the number of replicas.
    """

    tokens: int = 0
    planned_tokens: int = 0
    batches: int = 0
    planned_batches: int = 0

    def lines(self) -> list[str]:
        """Returns the line that compares the two, if any step was committed."""
        if not self.planned_batches:
            return []
        share = 100 * self.batches / self.planned_batches
        tokens = f", {self.tokens} of {self.planned_tokens} tokens" if self.tokens else ""
        return [f"trained {self.batches} of {self.planned_batches} planned replica batches ({share:.1f} %){tokens}"]


class TitanCount(NamedTuple):
    """The exact count in a BATCHES event of `titan`. Earlier releases counted only batches, and not tokens.

    Attributes:
        trained: The batches in the model.
        taken_over: Those among them that came from the data of absent replicas.
        has_tokens: Whether the next three were reported.
        tokens: The tokens in the model.
        planned_tokens: The tokens without failures.
        step_tokens: The tokens of all replicas in one training step.
    """

    trained: int
    taken_over: int
    has_tokens: bool
    tokens: int
    planned_tokens: int
    step_tokens: int

    @staticmethod
    def from_event(event: Event) -> TitanCount:
        data = event.data
        return TitanCount(
            trained=get_int(data, "trained") or 0,
            taken_over=get_int(data, "taken_over") or 0,
            has_tokens="tokens" in data,
            tokens=get_int(data, "tokens") or 0,
            planned_tokens=get_int(data, "planned_tokens") or 0,
            step_tokens=get_int(data, "step_tokens") or 0,
        )


class _Report(enum.Enum):
    """How a successful vote relates to the sync steps that have been counted."""

    NEW = enum.auto()
    """It follows them."""
    DUPLICATE = enum.auto()
    """It is another replica's report of the same commits."""
    STEP_COUNTER_RESET = enum.auto()
    """A checkpoint has restored the training, but not torchft's step. The numbers repeat, and the work does not."""
    PROVISIONAL_STEP_ZERO = enum.auto()
    """A replica that finds no donor commits step 0, and may then load a checkpoint or exit."""
    ROLLBACK = enum.auto()
    """The training repeats them."""


def _classify(new: Commits, newest: Commits | None, started: float) -> _Report:
    """Compares commits with the `newest` in the model. `started` is when the last of their replicas has started."""
    if newest is None or new.first > newest.last:
        return _Report.NEW
    if started <= newest.ended and (new.quorum_id or 0) <= (newest.quorum_id or 0):
        return _Report.DUPLICATE
    if new.train and newest.train and new.train[0] - max(1, new.lost) >= newest.train[1]:
        return _Report.STEP_COUNTER_RESET
    if new.last == 0:
        return _Report.PROVISIONAL_STEP_ZERO
    return _Report.ROLLBACK


class WorkCounter:
    """Interprets the successful votes of a run and `titan`'s reports, and combines batches and tokens into a total.

    Attributes:
        tokens: What the program says about its tokens.
        titan_count: `titan`'s latest count, if any.
    """

    def __init__(self) -> None:
        self.tokens = ProgramTokens()
        self.titan_count: TitanCount | None = None
        self._batches = BatchCount()

    @property
    def newest(self) -> Commits | None:
        """The last commits that are in the model."""
        return self._batches.newest

    @property
    def undone(self) -> Counter[Vote]:
        """For each vote, how many of its last sync steps a rollback has taken back."""
        return self._batches.undone

    @property
    def rejected(self) -> dict[int, int]:
        """The batches of each step that was committed without an update, by training step."""
        return self._batches.rejected

    @property
    def batch_tokens(self) -> float:
        """The mean size of a batch, or 0 if it is unknown."""
        return self.tokens.batch_size(self.newest)

    def total(self, is_undisturbed: bool = False) -> Work:
        """Returns the count. `is_undisturbed` says that nothing can have falsified the program's counters."""
        batches = self._batches.trained
        planned = max(batches, self._batches.planned)
        batch_tokens = self.batch_tokens
        tokens = round(batches * batch_tokens)
        if not tokens:
            tokens = self.tokens.reported
        elif self.titan_count is None:
            tokens = self.tokens.refine(tokens, batch_tokens, is_undisturbed)
        missing_tokens = round((planned - batches) * batch_tokens)
        return Work(tokens, tokens + missing_tokens, round(batches), round(planned))

    def count_commit(self, vote: Vote, attempts: Sequence[Attempt], session: SessionLedger, takes_over: bool) -> None:
        """Counts a successful vote, which its `attempts` have recorded already.

        With `takes_over`, they also train the batches of absent replicas, so their counters overstate a batch.
        """
        started = max(attempt.started for attempt in attempts)
        match _classify(vote.commits, self.newest, started):
            case _Report.NEW | _Report.DUPLICATE:  # each sync step is counted only once
                self._add(vote, attempts, session)
            case _Report.STEP_COUNTER_RESET:
                self._batches.renumber_from(vote.commits.first)
                self._add(vote, attempts, session)
            case _Report.ROLLBACK:
                self._batches.roll_back(vote.commits.first)
                self._add(vote, attempts, session)
            case _Report.PROVISIONAL_STEP_ZERO:
                self._batches.ignore(vote)

        self._complete_first_vote(attempts[0], interval=vote.commits.lost)
        if not takes_over:
            self._measure_batch(attempts[0], vote)

    def reject(self, training_step: int, batches: int) -> None:
        """Records that a training step was committed without an update."""
        self._batches.reject(training_step, batches)

    def adopt(self, count: TitanCount, sync_step: int, replicas: int) -> None:
        """Adopts `titan`'s count up to `sync_step` from the first replica that reports it."""
        if self._batches.is_final(sync_step):
            return
        self.titan_count = count
        if count.step_tokens:
            self.tokens.replace_measurements(count.step_tokens, batches=replicas)
            size = self.batch_tokens
            self._batches.rebase(sync_step, trained=count.tokens / size, planned=count.planned_tokens / size)
        else:
            self._batches.rebase(sync_step, trained=count.trained, planned=self._batches.planned)

    def _add(self, vote: Vote, attempts: Sequence[Attempt], session: SessionLedger) -> None:
        if session.exact_data:
            self._batches.add_whole_steps(vote, session.replicas)
        else:
            healed = sum(vote in attempt.left_out for attempt in attempts)
            self._batches.add_shares(vote, session.replicas, healed)

    def _complete_first_vote(self, attempt: Attempt, interval: int) -> None:
        """Adds the step that an attempt's first vote lacks if the program reports each step after its commit.

        The second vote shows that, by its longer `interval`. The first votes are logged for each replica.
        """
        is_second_vote = len(attempt.votes) == 2
        if not is_second_vote or attempt.left_out or self.titan_count is not None:
            return
        first = attempt.votes[0]
        counted = first.commits.lost
        if counted > 1 and counted == interval - 1:
            self._batches.add_missing_step(first)

    def _measure_batch(self, attempt: Attempt, vote: Vote) -> None:
        """Measures the size of a batch between an attempt's last two votes, unless it was healed in one of them."""
        if self.titan_count is not None and self.titan_count.has_tokens:
            return  # the size is known
        last_two = attempt.votes[-2:]
        if attempt.left_out.isdisjoint(last_two):
            self.tokens.measure_between(last_two[0], vote)
