"""The bookkeeping behind work.py: which sync steps have been counted, and what each vote has added to a total."""

from __future__ import annotations

from typing import NamedTuple

from slurm_ft.core.commits import Commits
from slurm_ft.observe.incidents import Vote


class _Entry(NamedTuple):
    """What a vote has added to a tally: `amount` batches for each of the sync `steps`."""

    vote: Vote
    steps: range
    amount: float


class Tally:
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


class CountedSteps:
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
        own = steps_after(commits, self.final_through)
        filled = [range(max(gap.start, own.start), min(gap.stop, own.stop)) for gap in self._gaps]
        before = [range(gap.start, min(gap.stop, own.start)) for gap in self._gaps]
        behind = [range(max(gap.start, own.stop), gap.stop) for gap in self._gaps]
        last_known = max(self.final_through, self.newest.last if self.newest else -1)
        skipped = range(last_known + 1, commits.first)
        self._gaps = [gap for gap in (*before, *behind, skipped) if gap]
        if self.newest is None or commits.last > self.newest.last:
            self.newest = commits
        late = [steps for steps in filled if steps]
        return [*late, steps_after(commits, last_known)]

    def roll_back(self, first: int) -> None:
        """Lets the sync steps from `first` on be counted again."""
        self.newest = None
        self._gaps.clear()
        self.final_through = first - 1


def steps_after(commits: Commits, step: int) -> range:
    """Returns those of the sync steps that follow `step`."""
    return range(max(commits.first, step + 1), commits.last + 1)


def training_steps(commits: Commits, first: int) -> int:
    """Returns the training steps from the sync step `first` on. The last interval of a training may be shorter."""
    interval = max(1, commits.lost)
    steps = len(commits) * interval
    if commits.train and interval > 1 and commits.train[1] >= commits.train[0]:
        steps = min(steps, commits.train[1] - commits.train[0] + interval)
    return max(0, steps - (first - commits.first) * interval)
