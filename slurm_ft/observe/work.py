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


class _BatchCount:
    """The batches that were trained and planned, by vote and sync step.

    Attributes:
        undone: For each vote, how many of its last sync steps a rollback has taken back.
        rejected: The batches of each step that was committed without an update, by training step.
    """

    def __init__(self) -> None:
        self.undone = Counter[Vote]()
        self.rejected: dict[int, int] = {}
        self._trained = _VoteSum()
        self._planned = _VoteSum()
        self._steps = _CountedSteps()

    @property
    def trained(self) -> float:
        """The batches in the model."""
        return max(0.0, self._trained.batches - sum(self.rejected.values()))

    @property
    def planned(self) -> float:
        """The batches of the same steps without failures."""
        return self._planned.batches

    @property
    def newest(self) -> Commits | None:
        """The last commits that are in the model."""
        return self._steps.newest

    def is_final(self, sync_step: int) -> bool:
        """Returns whether reports of this sync step no longer change the count."""
        return sync_step <= self._steps.final_through

    def add_whole_steps(self, vote: Vote, replicas: int) -> None:
        """Counts a vote whose members have trained the batches of all the job's `replicas`."""
        for steps in self._steps.take(vote.commits):
            self._planned.add(vote, steps, replicas)
            self._trained.add(vote, steps, replicas)

    def add_shares(self, vote: Vote, replicas: int, healed: int) -> None:
        """Counts a vote whose members have trained their own batches. `healed` ones add none to its first sync step."""
        commits = vote.commits
        if healed == len(vote.replicas) * len(commits):  # the donor's report of this step will count
            return
        for steps in self._steps.take(commits):
            self._planned.add(vote, steps, replicas)
        final_through = self._steps.final_through
        self._trained.add(vote, _steps_after(commits, final_through), len(vote.replicas) - healed)
        self._trained.add(vote, _steps_after(commits, max(final_through, commits.first)), healed)

    def add_missing_step(self, vote: Vote) -> None:
        """Adds one training step to a vote on a single sync step."""
        self._planned.add_missing_step(vote)
        self._trained.add_missing_step(vote)

    def ignore(self, vote: Vote) -> None:
        """Records a vote on a single sync step as undone, without counting it."""
        self.undone[vote] = 1

    def reject(self, training_step: int, batches: int) -> None:
        self.rejected[training_step] = batches

    def roll_back(self, first: int) -> None:
        """Takes back the work of the sync steps from `first` on."""
        for votes in (self._planned, self._trained):
            for vote in votes.roll_back(first):
                self.undone[vote] = min(len(vote.commits), vote.commits.last + 1 - first)
        self._steps.roll_back(first)

    def renumber_from(self, first: int) -> None:
        """Keeps all work so far, and lets the sync steps from `first` on be counted again."""
        self._planned.settle()
        self._trained.settle()
        self._steps.roll_back(first)

    def rebase(self, sync_step: int, trained: float, planned: float) -> None:
        """Replaces the totals by exact ones that include `sync_step`.

        A later rollback subtracts from them what the repeated votes had added. It also makes those sync steps count
        again, so that the next exact totals are accepted.
        """
        self._steps.finalize(sync_step)
        self._trained.rebase(trained)
        self._planned.rebase(planned)


class _Entry(NamedTuple):
    """What a vote has added to a sum: `amount` batches for each of the sync `steps`."""

    vote: Vote
    steps: range
    amount: float


class _VoteSum:
    """A number of batches. It remembers what each vote has added, so that a rollback can take that back."""

    def __init__(self) -> None:
        self.batches: float = 0
        self._entries: list[_Entry] = []

    def add(self, vote: Vote, steps: range, replicas: int) -> None:
        """Adds the batches that this many `replicas` have trained in these sync steps of a vote."""
        commits = vote.commits
        amount = replicas * (training_steps(commits, steps.start) - training_steps(commits, steps.stop))
        self.batches += amount
        if replicas:
            self._entries.append(_Entry(vote, steps, amount / max(1, len(steps))))

    def roll_back(self, first: int) -> list[Vote]:
        """Takes back the sync steps from `first` on. Returns the votes that had added them."""
        votes = []
        for index, entry in enumerate(self._entries):
            if first < entry.steps.stop:
                kept = range(entry.steps.start, first)
                self.batches -= entry.amount * (len(entry.steps) - len(kept))
                self._entries[index] = entry._replace(steps=kept)
                votes.append(entry.vote)
        return votes

    def rebase(self, batches: float) -> None:
        """Replaces the number. What each vote has added can still be taken back."""
        self.batches = batches

    def settle(self) -> None:
        """Keeps the batches so far, whatever is rolled back later."""
        self._entries.clear()

    def add_missing_step(self, vote: Vote) -> None:
        """Adds one training step to a vote on a single sync step."""
        counted = vote.commits.lost
        for index, entry in enumerate(self._entries):
            if entry.vote is vote and len(entry.steps) == 1:
                self.batches += entry.amount / counted
                self._entries[index] = entry._replace(amount=entry.amount * (counted + 1) / counted)


class _CountedSteps:
    """Knows which sync steps have been counted, because several replicas report each of them.

    A replica that has just started reports each commit at once, so it can overtake the batches of its donor.

    Attributes:
        newest: The last commits that are in the model.
        final_through: No report changes the count up to this sync step: `titan` has counted it, or a rollback has
            kept it.
    """

    def __init__(self) -> None:
        self.newest: Commits | None = None
        self.final_through = -1
        self._gaps: list[range] = []  # the sync steps before `newest` whose reports have not arrived

    def take(self, commits: Commits) -> list[range]:
        """Marks the sync steps of `commits` as counted, and returns those that no replica has reported before."""
        late = self._fill_gaps(_steps_after(commits, self.final_through))
        last_known = max(self.final_through, self.newest.last if self.newest else -1)
        skipped = range(last_known + 1, commits.first)
        if skipped:
            self._gaps.append(skipped)
        if self.newest is None or commits.last > self.newest.last:
            self.newest = commits
        return [*late, _steps_after(commits, last_known)]

    def _fill_gaps(self, steps: range) -> list[range]:
        """Removes `steps` from the gaps, and returns the parts of them that were missing."""
        filled = []
        before = []
        behind = []
        for gap in self._gaps:
            filled.append(range(max(gap.start, steps.start), min(gap.stop, steps.stop)))
            before.append(range(gap.start, min(gap.stop, steps.start)))
            behind.append(range(max(gap.start, steps.stop), gap.stop))
        self._gaps = [gap for gap in before + behind if gap]
        return [part for part in filled if part]

    def finalize(self, step: int) -> None:
        """Ignores further reports up to this sync step."""
        self.final_through = step

    def roll_back(self, first: int) -> None:
        """Lets the sync steps from `first` on be counted again."""
        self.newest = None
        self._gaps.clear()
        self.final_through = first - 1


def _steps_after(commits: Commits, step: int) -> range:
    """Returns those of the sync steps that follow `step`."""
    return range(max(commits.first, step + 1), commits.last + 1)


def training_steps(commits: Commits, first: int) -> int:
    """Returns the training steps from the sync step `first` on. The last interval of a training may be shorter."""
    interval = max(1, commits.lost)  # what a failed vote would lose is one interval
    steps = len(commits) * interval
    if commits.train and interval > 1 and commits.train[1] >= commits.train[0]:
        steps = min(steps, commits.train[1] - commits.train[0] + interval)
    return max(0, steps - (first - commits.first) * interval)


class _ProgramTokens:
    """The replicas' own token counters, and the size of a batch that follows from them.

    Attributes:
        latest: Each replica's counter.
        highest: Its highest value in a progress sample.
    """

    def __init__(self) -> None:
        self.latest: dict[int, int] = {}
        self.highest = Counter[int]()
        self._sampled_tokens = 0.0
        self._sampled_batches = 0

    @property
    def reported(self) -> int:
        """The sum of the counters. A heal falsifies it, because it copies the donor's counter or starts at zero."""
        return sum(self.latest.values())

    def batch_size(self, newest: Commits | None) -> float:
        """Returns the mean tokens of a batch, or 0 if unknown. Without measurements, it uses the `newest` commits."""
        if self._sampled_batches:
            return self._sampled_tokens / self._sampled_batches
        if newest is None or not newest.train:
            return 0.0
        return (newest.tokens or 0) / max(1, newest.train[1])

    def refine(self, estimate: int, batch_size: float, is_undisturbed: bool) -> int:
        """Returns the sum of the counters, which is more precise, if it seems right. Otherwise returns `estimate`."""
        lacks_last_step = 0 <= estimate - self.reported <= batch_size * len(self.latest)
        return self.reported if is_undisturbed or lacks_last_step else estimate

    def record_progress(self, replica: int, tokens: int) -> None:
        self.latest[replica] = tokens
        self.highest[replica] = max(tokens, self.highest[replica])

    def record_vote(self, vote: Vote) -> None:
        if vote.commits.tokens:
            self.latest |= dict.fromkeys(vote.replicas, vote.commits.tokens)

    def measure_between(self, before: Vote, vote: Vote) -> None:
        """Measures the size of a batch if two votes are consecutive. Each has the mean of its replicas' counters."""
        old = before.commits
        new = vote.commits
        is_next = before.replicas == vote.replicas and old.committed and old.last + 1 == new.first
        if not is_next:
            return
        if old.tokens and new.tokens and new.tokens >= old.tokens:
            self._sampled_tokens += (new.tokens - old.tokens) * len(vote.replicas)
            self._sampled_batches += training_steps(new, new.first) * len(vote.replicas)

    def replace_measurements(self, tokens: int, batches: int) -> None:
        self._sampled_tokens = tokens
        self._sampled_batches = batches


class WorkCounter:
    """Interprets the successful votes of a run and `titan`'s reports, and combines batches and tokens into a total.

    Attributes:
        tokens: What the program says about its tokens.
        titan_count: `titan`'s latest count, if any.
    """

    def __init__(self) -> None:
        self.tokens = _ProgramTokens()
        self.titan_count: TitanCount | None = None
        self._batches = _BatchCount()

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

    def total(self, is_undisturbed: bool = False, left_out: int = 0) -> Work:
        """Returns the count, without the batches that rollbacks have `left_out`.

        `is_undisturbed` says that nothing can have falsified the program's counters.
        """
        batches = max(0.0, self._batches.trained - left_out)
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
