"""Has a replica whose weights have drifted copy a peer's state, without a restart (core/divergence.py).

The replica takes part in the all-reduces of one more sync step, and then votes against it. Each replica votes by
itself, so its peers commit. That leaves it one step behind, and the next quorum heals it like any other such replica.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from slurm_ft.train.runtime import progress

REASON = "the weights have drifted, so this replica copies a peer's state"


class ResyncRequest:
    """Receives the controller's request. Only rank 0 acts on it, because one rank's vote decides for its replica."""

    def __init__(self, rank: int) -> None:
        self._is_pending = False
        if rank == 0:
            progress.COMMANDS["resync"] = self._receive

    def _receive(self, command: Mapping[str, Any]) -> None:
        self._is_pending = True

    def take(self, quorum: Any) -> bool:
        """Returns whether to vote against the sync step of this quorum. That needs a peer which will commit it."""
        if not self._is_pending or quorum is None or quorum.max_world_size < 2:
            return False
        self._is_pending = False
        return not quorum.heal
