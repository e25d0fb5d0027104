"""Finds the rank whose gradient was not finite, after the replicas have rejected a step for that."""

from __future__ import annotations

from typing import NamedTuple

from slurm_ft.train.replicas.nonfinite import NonFiniteStreak, warn_nonfinite
from slurm_ft.train.replicas.optimizer.step import NonFiniteSource


class Evidence(NamedTuple):
    """What a rank has seen in its own shards, or what any rank of a replica has seen."""

    in_quorum: bool
    in_replica: bool
    before_averaging: bool
    """Whether a gradient was not finite before the ranks averaged it. Only DDP over several nodes knows that."""


def locate(own: Evidence, any_rank: Evidence) -> NonFiniteSource:
    """Returns where the non-finite gradient came from, as far as the ranks of this replica can tell."""
    if not any_rank.in_replica:
        return NonFiniteSource.IN_QUORUM if any_rank.in_quorum else NonFiniteSource.NOWHERE
    is_culprit = own.before_averaging if any_rank.before_averaging else own.in_replica
    return NonFiniteSource.IN_RANK if is_culprit else NonFiniteSource.IN_REPLICA


class NonFiniteRecord:
    """Counts the steps in a row in which this replica's gradient was not finite."""

    def __init__(self) -> None:
        self._streak = NonFiniteStreak()

    def on_own_gradient_applied(self) -> None:
        self._streak.reset()

    def on_failed_vote(self, source: NonFiniteSource, step: int) -> None:
        """Counts the step if this replica is the `source`. Raises FloatingPointError after too many in a row."""
        if source is NonFiniteSource.IN_RANK:
            warn_nonfinite(step)
        if source >= NonFiniteSource.IN_REPLICA:
            self._streak.extend(step + 1)
