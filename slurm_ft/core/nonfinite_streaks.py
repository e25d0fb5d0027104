"""Decides whether the model is at fault when a replica fails after a streak of non-finite gradients.

One streak may come from a faulty GPU, which the restart policy handles. A second one that continues or repeats it shows
that the weights are ruined. Restarts could then go on until the last step without a single update, because each begins
a new streak from a peer or a checkpoint of the same weights.
"""

from __future__ import annotations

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


def confirms(streak: Streak, earlier: Streak, state: RunState) -> bool:
    """Returns whether the two streaks together rule out the hardware."""
    is_same_stretch = streak.first <= earlier.last + 1 and earlier.first <= streak.last + 1
    if not is_same_stretch:
        return False
    if streak.replica != earlier.replica:
        return True
    has_restarted = streak.attempt != earlier.attempt
    has_training_peer = any(peer.state is State.TRAINING for peer in state.replicas if peer.id != streak.replica)
    may_yet_move = state.good_spare is not None and streak.hosts == earlier.hosts
    return has_restarted and not has_training_peer and not may_yet_move
