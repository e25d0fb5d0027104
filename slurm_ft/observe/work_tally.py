"""The bookkeeping behind work.py: which sync steps have been counted, and what each vote has added to a total."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from slurm_ft.core.commits import Commits
from slurm_ft.observe.incidents import Vote


class BatchCount:
    """The batches that were trained and planned, by vote and sync step.

    Attributes:
        undone: For each vote, how many of its last sync steps a rollback has taken back.
        rejected: The batches of each step that was committed without an update, by training step.
    """

    def __init__(self) -> None:
        self.undone = Counter[Vote]()
        self.rejected: dict[int, int] = {}
        self._trained = _Tally()
        self._planned = _Tally()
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
        for tally in (self._planned, self._trained):
            for vote in tally.roll_back(first):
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
    """What a vote has added to a tally: `amount` batches for each of the sync `steps`."""

    vote: Vote
    steps: range
    amount: float


class _Tally:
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
