"""Estimates the tokens of a batch from the replicas' own counters, for work.py."""

from __future__ import annotations

from collections import Counter

from slurm_ft.core.commits import Commits
from slurm_ft.observe.incidents import Vote
from slurm_ft.observe.work_tally import training_steps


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
