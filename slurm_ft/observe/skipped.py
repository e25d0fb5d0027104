"""Counts the data that failures kept from being trained."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from slurm_ft.core.events import get_int
from slurm_ft.core.progress import CommittedSteps
from slurm_ft.observe.ledger import Attempt, Ledger, SessionLedger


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
        batches = self.trained + self.total
        share = f"{self.total} of {batches} replica batches ({100 * self.total / batches:.1f} %)"
        return f"skipped data: {share}: {self.absent} of absent replicas, {self.failed} in failed steps"


def count_skipped(sessions: Iterable[SessionLedger]) -> Skipped | None:
    """Returns the totals over all jobs of a run, or None if nothing was committed."""
    result = Skipped()
    for session in sessions:
        if session.batches:
            counts = session.batches.data
            result = Skipped(get_int(counts, "trained") or 0, get_int(counts, "skipped") or 0)
            continue
        steps = CommittedSteps()
        present = dict[int, CommittedSteps]()
        votes = training_steps = 0
        healed: set[tuple[int, int]] = set()
        for attempt in session.attempts.values():
            for commits in (vote.commits for vote in attempt.votes if vote.commits.committed):
                steps.add(commits.first, commits.last)
                present.setdefault(attempt.replica, CommittedSteps()).add(commits.first, commits.last)
                votes = votes + len(commits)
                training_steps = training_steps + len(commits) * commits.lost
            healed |= {(attempt.replica, step) for step in attempt.healed_at if _only_received(attempt, step)}
        if not votes:
            continue
        interval = max(1, round(training_steps / votes))  # DiLoCo and LocalSGD commit several steps at once
        possible = len(steps) * session.replicas * interval
        if session.exact_data:
            failed = min(possible, len(session.skipped_steps) * session.replicas)
            result.trained = result.trained + possible - failed
            result.failed = result.failed + failed
        else:
            trained = (sum(map(len, present.values())) - len(healed)) * interval
            result.trained = result.trained + trained
            result.absent = result.absent + possible - trained
            result.failed += sum(map(_failed_batches, session.attempts.values()))
    return result if result.trained or result.total else None


def data_lines(ledger: Ledger) -> list[str]:
    """Says at the end of a run what failures have done to its data. A healthy run has no such lines."""
    skipped = count_skipped(ledger.sessions)
    if skipped is None:
        return []
    last = ledger.sessions[-1]
    taken_over = get_int(last.batches.data, "taken_over") if last.batches else None
    if not (skipped.total or taken_over or ledger.incidents.all):
        return []
    lines = [skipped.describe() if skipped.total else f"skipped data: 0 of {skipped.trained} replica batches"]
    if taken_over:
        lines[0] += f"; {taken_over} left by absent replicas were trained later"
    if last.batches or last.exact_data:  # the data position is then committed together with the weights
        lines.append("repeated data: none because of failures")
    return lines


def _only_received(attempt: Attempt, step: int) -> bool:
    """Returns whether the vote that healed the attempt committed. Step 0 only distributes the initial weights."""
    votes = (vote.commits for vote in attempt.votes)
    return step > 0 and next((commits.committed for commits in votes if commits.first <= step <= commits.last), False)


def _failed_batches(attempt: Attempt) -> int:
    retried = [vote.again for vote in attempt.votes[1:]] + [False]
    pairs = zip(attempt.votes, retried, strict=False)
    return sum(vote.commits.lost for vote, again in pairs if not vote.commits.committed and not again)
