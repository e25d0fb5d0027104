"""Decides whether the model is at fault when a replica fails after a streak of non-finite gradients.

One streak may come from a faulty GPU, which the restart policy handles. The weights are ruined if most replicas have
it, or if the only replica has it again after a restart. Restarts could then go on until the last step without a single
update, because each begins a new streak from a peer or a checkpoint of the same weights.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from slurm_ft.core.state import RunState, State


@dataclass(frozen=True)
class Streak:
    """The steps from `first` to `last`, in which one attempt of a replica has had no finite gradient."""

    replica: int
    attempt: int
    hosts: tuple[str, ...]
    first: int
    last: int

    def adjoins(self, other: Streak) -> bool:
        """Returns whether the two overlap, or one continues the other."""
        return self.first <= other.last + 1 and other.first <= self.last + 1


def rules_out_hardware(streak: Streak, adjoining: Sequence[Streak], state: RunState) -> bool:
    """Returns whether a streak and the earlier ones that adjoin it show a ruined model."""
    affected = {streak.replica, *(earlier.replica for earlier in adjoining)}
    spared = [peer for peer in state.replicas if peer.state is State.TRAINING and peer.id not in affected]
    if len(affected) > 1:
        return len(affected) > len(spared)
    repeats = [earlier for earlier in adjoining if earlier.attempt != streak.attempt]
    has_moved = any(earlier.hosts != streak.hosts for earlier in repeats)
    may_yet_move = state.good_spare is not None and not has_moved
    return bool(repeats) and not spared and not may_yet_move
