"""Warns if replica 0 comes too late to give a new training its initial weights.

The first quorum does not wait for replica 0, which may never start. So its members take the weights of the first among
them. That is wrong for a script that loads pretrained weights only in `global_rank() == 0`. It cannot be told from a
script without a seed, for which any weights will do, so this is a warning and no error.
"""

from __future__ import annotations

from slurm_ft.train.notices import warn
from slurm_ft.train.replicas.optimizer.state import ReplicatedState
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.state.shards import State

DISCARDED = (
    "replica 0 has started late, and the training has begun with another replica's initial weights, which differ from "
    "its own; if only replica 0 loads pretrained weights, load them in every replica, and use a new --run-dir"
)


class InitialWeights:
    """Checksums of this rank's parameters before the first step. They are None where they are unknown."""

    def __init__(self, state: ReplicatedState) -> None:
        self._state = state
        info = RankInfo.from_environ()
        self._is_expected_source = info.replica == 0 and info.attempt == 1
        self._own: int | None = None
        self._of_training: int | None = None

    def before_quorum(self, step: int) -> None:
        """Records the script's own weights, which a heal may overwrite from now on."""
        if self._is_expected_source and not step and self._own is None:
            self._own = self._state.parameter_digest()

    def on_training_start(self) -> None:
        self._of_training = self._state.parameter_digest()

    def for_peer(self) -> State:
        return {"digest": self._of_training}

    def load_from_peer(self, state: State) -> None:
        self._of_training = state["digest"]
        are_known = self._own is not None and self._of_training is not None
        if are_known and self._own != self._of_training:
            warn("initial_weights", DISCARDED)
