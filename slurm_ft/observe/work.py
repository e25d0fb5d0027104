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
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from slurm_ft.core.commits import Commits
from slurm_ft.core.events import Event, get_int
from slurm_ft.observe.incidents import Vote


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


_Total = Literal["trained", "planned"]


class _Entry(NamedTuple):
    """What a vote has added to a total: `amount` batches for each of the sync `steps`."""

    vote: Vote
    total: _Total
    steps: range
    amount: float


class WorkCounter:
    """Follows the successful votes of a run.

    Attributes:
        reported: Each replica's own token counter.
        most_reported: Its highest value in a progress sample.
        undone: For each vote, how many of its last sync steps a rollback has taken back.
        rejected: The batches of each step that was committed without an update, by training step.
        own_count: The data of `titan`'s latest count, if any.
        most_tokens: The highest count of tokens so far.
        newest: The last commits that are in the model.
    """

    def __init__(self) -> None:
        self.reported: dict[int, int] = {}
        self.most_reported = Counter[int]()
        self.undone = Counter[Vote]()
        self.rejected: dict[int, int] = {}
        self.own_count: dict[str, Any] = {}
        self.most_tokens = 0
        self.newest: Commits | None = None
        self._totals: dict[_Total, float] = {"trained": 0, "planned": 0}
        self._entries: list[_Entry] = []  # kept so that a rollback can take them back
        self._gaps: list[range] = []  # the sync steps before `newest` whose reports have not arrived
        self._counted_through = -1  # the last sync step in `own_count`
        self._sampled_tokens = 0.0
        self._sampled_batches = 0

    @property
    def batch_tokens(self) -> float:
        """The mean size of a batch, or 0 if it is unknown."""
        if self._sampled_batches:
            return self._sampled_tokens / self._sampled_batches
        newest = self.newest
        if newest is None or not newest.train:
            return 0.0
        return (newest.tokens or 0) / max(1, newest.train[1])

    def total(self, is_undisturbed: bool = False) -> Work:
        """Returns the count. The program's counters are more precise than a mean size, unless they are wrong."""
        batches = max(0.0, self._totals["trained"] - sum(self.rejected.values()))
        planned = max(batches, self._totals["planned"])
        tokens = round(batches * self.batch_tokens)
        reported = sum(self.reported.values())
        lacks_last_step = 0 <= tokens - reported <= self.batch_tokens * len(self.reported)
        are_counters_right = not self.own_count and (is_undisturbed or lacks_last_step)
        if not tokens or are_counters_right:
            tokens = reported
        return Work(tokens, tokens + round((planned - batches) * self.batch_tokens), round(batches), round(planned))

    def follow(self, vote: Vote, started: float) -> None:
        """Takes back what a vote repeats. `started` is when the last of its replicas has started."""
        new = vote.commits
        old = self.newest
        if old is None or new.first > old.last:
            return
        if started <= old.ended and (new.quorum_id or 0) <= (old.quorum_id or 0):
            return  # another replica's report of the same commit
        if new.train and old.train and new.train[0] - max(1, new.lost) >= old.train[1]:
            self._entries.clear()  # the checkpoint has restored the training, but not torchft's step
        elif new.last == 0:  # a replica that finds no donor commits this step, and may then load a checkpoint or exit
            self.undone[vote] = 1
            return
        self._roll_back(new.first)

    def _roll_back(self, first: int) -> None:
        """Takes back the work of the sync steps from `first` on."""
        for index, entry in enumerate(self._entries):
            if first < entry.steps.stop:
                kept = range(entry.steps.start, first)
                self._totals[entry.total] -= entry.amount * (len(entry.steps) - len(kept))
                self._entries[index] = entry._replace(steps=kept)
                commits = entry.vote.commits
                self.undone[entry.vote] = min(len(commits), commits.last + 1 - first)
        self.newest = None
        self._gaps.clear()
        self._counted_through = first - 1

    def add(self, vote: Vote, left_out: int, replicas: int, is_exact: bool) -> None:
        """Counts a vote, whose first sync step has only healed `left_out` of its replicas.

        With `is_exact`, the members of a quorum train the batches of all the job's `replicas`.
        """
        commits = vote.commits
        has_only_healed = left_out == len(vote.replicas) * len(commits)
        if vote in self.undone or (has_only_healed and not is_exact):  # the donor's report of this step will count
            return
        for steps in self._take_new_steps(commits):
            self._enter(vote, "planned", steps, replicas)
            if is_exact:
                self._enter(vote, "trained", steps, replicas)
        if not is_exact:
            self._enter(vote, "trained", _after(commits, self._counted_through), len(vote.replicas) - left_out)
            self._enter(vote, "trained", _after(commits, max(self._counted_through, commits.first)), left_out)
        if self.newest is None or commits.last > self.newest.last:
            self.newest = commits

    def _take_new_steps(self, commits: Commits) -> list[range]:
        """Returns the sync steps of `commits` that no replica has reported before.

        A replica that has just started reports each commit at once, so it can overtake the batches of its donor.
        """
        own = _after(commits, self._counted_through)
        late = [range(max(gap.start, own.start), min(gap.stop, own.stop)) for gap in self._gaps]
        before = [range(gap.start, min(gap.stop, own.start)) for gap in self._gaps]
        behind = [range(max(gap.start, own.stop), gap.stop) for gap in self._gaps]
        known = max(self._counted_through, self.newest.last if self.newest else -1)
        self._gaps = list(filter(None, [*before, *behind, range(known + 1, commits.first)]))
        return [*filter(None, late), _after(commits, known)]

    def _enter(self, vote: Vote, name: _Total, steps: range, factor: int) -> None:
        """Adds to a total `factor` times the training steps that a vote has in these sync steps."""
        amount = factor * (_training_steps(vote.commits, steps.start) - _training_steps(vote.commits, steps.stop))
        self._totals[name] += amount
        if factor:
            self._entries.append(_Entry(vote, name, steps, amount / max(1, len(steps))))

    def complete(self, first: Vote, interval: int) -> None:
        """Adds the step that an attempt's `first` vote lacks if the program reports each step after its commit."""
        counted = first.commits.lost
        lacks_one_step = counted > 1 and counted == interval - 1
        if self.own_count or not lacks_one_step:
            return
        for index, entry in enumerate(self._entries):
            if entry.vote is first and len(entry.steps) == 1:
                self._totals[entry.total] += entry.amount / counted
                self._entries[index] = entry._replace(amount=entry.amount * interval / counted)

    def sample(self, before: Vote, vote: Vote) -> None:
        """Measures the size of a batch between two votes. Each has the mean of its replicas' counters."""
        old = before.commits
        new = vote.commits
        is_next = before.replicas == vote.replicas and old.committed and old.last + 1 == new.first
        if not is_next or "tokens" in self.own_count:
            return
        if old.tokens and new.tokens and new.tokens >= old.tokens:
            self._sampled_tokens += (new.tokens - old.tokens) * len(vote.replicas)
            self._sampled_batches += _training_steps(new, new.first) * len(vote.replicas)

    def correct(self, event: Event, sync_step: int, replicas: int) -> None:
        """Adopts `titan`'s count from the first replica that reports it. Earlier releases counted only batches."""
        if sync_step <= self._counted_through:
            return
        self._counted_through = sync_step
        data = self.own_count = dict(event.data)
        totals = self._totals
        totals["trained"] = get_int(data, "trained") or 0
        if step_tokens := get_int(data, "step_tokens"):
            self._sampled_tokens = step_tokens
            self._sampled_batches = replicas
            totals["trained"] = (get_int(data, "tokens") or 0) / self.batch_tokens
            totals["planned"] = (get_int(data, "planned_tokens") or 0) / self.batch_tokens


def _after(commits: Commits, step: int) -> range:
    """Returns those of the sync steps that follow `step`."""
    return range(max(commits.first, step + 1), commits.last + 1)


def _training_steps(commits: Commits, first: int) -> int:
    """Returns the training steps from the sync step `first` on. The last interval of a training may be shorter."""
    interval = max(1, commits.lost)
    steps = len(commits) * interval
    if commits.train and interval > 1 and commits.train[1] >= commits.train[0]:
        steps = min(steps, commits.train[1] - commits.train[0] + interval)
    return max(0, steps - (first - commits.first) * interval)
