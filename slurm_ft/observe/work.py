"""Counts the work that has reached the model, once, across heals, rollbacks and jobs. All views use this count.

The unit is a batch: what one replica trains in one training step. A commit adds the batches of the replicas that have
contributed to it, and a rollback takes them back. The replicas' token counters cannot simply be added, because a heal
copies the donor's or starts again at zero. They only tell the size of a batch.

`titan` keeps an exact count with its weights. It reports that with each new quorum, and the commits continue from it.
Its tokens include padding and batches with a non-finite gradient. For another loop with torchft, the count may be off
by one sync interval of a replica at each start or failure.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from slurm_ft.core.commits import Commits
from slurm_ft.core.events import Event, get_int
from slurm_ft.observe.incidents import Vote
from slurm_ft.observe.sessions import Attempt, SessionLedger
from slurm_ft.observe.work_tally import CountedSteps, Tally, steps_after, training_steps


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


class ProgramTokens:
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
    def batch_size(self) -> float | None:
        """The mean tokens of a batch, or None if nothing was measured."""
        return self._sampled_tokens / self._sampled_batches if self._sampled_batches else None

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
    """Follows the successful votes of a run.

    Attributes:
        tokens: What the program says about its tokens.
        titan_count: `titan`'s latest count, if any.
        undone: For each vote, how many of its last sync steps a rollback has taken back.
        rejected: The batches of each step that was committed without an update, by training step.
    """

    def __init__(self) -> None:
        self.tokens = ProgramTokens()
        self.titan_count: TitanCount | None = None
        self.undone = Counter[Vote]()
        self.rejected: dict[int, int] = {}
        self._trained = Tally()
        self._planned = Tally()
        self._steps = CountedSteps()

    @property
    def newest(self) -> Commits | None:
        """The last commits that are in the model."""
        return self._steps.newest

    @property
    def batch_tokens(self) -> float:
        """The mean size of a batch, or 0 if it is unknown."""
        measured = self.tokens.batch_size
        if measured is not None:
            return measured
        newest = self.newest
        if newest is None or not newest.train:
            return 0.0
        return (newest.tokens or 0) / max(1, newest.train[1])

    def total(self, is_undisturbed: bool = False) -> Work:
        """Returns the count. The program's counters are more precise than a mean size, unless they are wrong."""
        batches = max(0.0, self._trained.batches - sum(self.rejected.values()))
        planned = max(batches, self._planned.batches)
        batch_tokens = self.batch_tokens
        tokens = round(batches * batch_tokens)
        reported = sum(self.tokens.latest.values())
        lacks_last_step = 0 <= tokens - reported <= batch_tokens * len(self.tokens.latest)
        are_counters_right = self.titan_count is None and (is_undisturbed or lacks_last_step)
        if not tokens or are_counters_right:
            tokens = reported
        return Work(tokens, tokens + round((planned - batches) * batch_tokens), round(batches), round(planned))

    def count_commit(self, vote: Vote, attempts: Sequence[Attempt], session: SessionLedger, takes_over: bool) -> None:
        """Counts a successful vote, which its `attempts` have recorded already.

        With `takes_over`, they also train the batches of absent replicas, so their counters overstate a batch.
        """
        self._take_back_repeated(vote, started=max(attempt.started for attempt in attempts))
        self._add(vote, attempts, session)

        attempt = attempts[0]
        last_two = attempt.votes[-2:]
        if len(attempt.votes) == 2 and not attempt.left_out:  # the first votes are logged for each replica
            self._complete_first_vote(last_two[0], interval=vote.commits.lost)
        is_size_known = self.titan_count is not None and self.titan_count.has_tokens
        if attempt.left_out.isdisjoint(last_two) and not takes_over and not is_size_known:
            self.tokens.measure_between(last_two[0], vote)

    def adopt(self, count: TitanCount, sync_step: int, replicas: int) -> None:
        """Adopts `titan`'s count up to `sync_step` from the first replica that reports it."""
        if sync_step <= self._steps.final_through:
            return
        self._steps.final_through = sync_step
        self.titan_count = count
        self._trained.batches = count.trained
        if count.step_tokens:
            self.tokens.replace_measurements(count.step_tokens, batches=replicas)
            self._trained.batches = count.tokens / self.batch_tokens
            self._planned.batches = count.planned_tokens / self.batch_tokens

    def _take_back_repeated(self, vote: Vote, started: float) -> None:
        """Takes back what a vote repeats. `started` is when the last of its replicas has started."""
        new = vote.commits
        old = self.newest
        if old is None or new.first > old.last:
            return
        if started <= old.ended and (new.quorum_id or 0) <= (old.quorum_id or 0):
            return  # another replica's report of the same commit
        if new.train and old.train and new.train[0] - max(1, new.lost) >= old.train[1]:
            # The checkpoint has restored the training, but not torchft's step.
            self._planned.settle()
            self._trained.settle()
        elif new.last == 0:  # a replica that finds no donor commits this step, and may then load a checkpoint or exit
            self.undone[vote] = 1
            return
        self._roll_back(new.first)

    def _roll_back(self, first: int) -> None:
        """Takes back the work of the sync steps from `first` on."""
        for tally in (self._planned, self._trained):
            for vote in tally.roll_back(first):
                self.undone[vote] = min(len(vote.commits), vote.commits.last + 1 - first)
        self._steps.roll_back(first)

    def _add(self, vote: Vote, attempts: Sequence[Attempt], session: SessionLedger) -> None:
        if vote in self.undone:
            return
        commits = vote.commits
        if session.exact_data:  # the members of a quorum train the batches of all the job's replicas
            for steps in self._steps.take(commits):
                self._planned.add(vote, steps, session.replicas)
                self._trained.add(vote, steps, session.replicas)
            return

        healed = sum(vote in attempt.left_out for attempt in attempts)  # these add nothing to the first sync step
        if healed == len(vote.replicas) * len(commits):  # the donor's report of this step will count
            return
        for steps in self._steps.take(commits):
            self._planned.add(vote, steps, session.replicas)
        final_through = self._steps.final_through
        self._trained.add(vote, steps_after(commits, final_through), len(vote.replicas) - healed)
        self._trained.add(vote, steps_after(commits, max(final_through, commits.first)), healed)

    def _complete_first_vote(self, first: Vote, interval: int) -> None:
        """Adds the step that an attempt's `first` vote lacks if the program reports each step after its commit."""
        counted = first.commits.lost
        lacks_one_step = counted > 1 and counted == interval - 1
        if lacks_one_step and self.titan_count is None:
            self._planned.add_missing_step(first)
            self._trained.add_missing_step(first)
