"""Notices `if (i + 1) % n == 0: optimizer.step()` after a GlobalBatchLoader, which resets the gradients in each step.

The batches of the other steps would be dropped. A script may also skip a step because of its gradient, but then the
distances between its updates vary.
"""

from __future__ import annotations

import itertools

WATCHED_UPDATES = 9
EQUAL_DISTANCES = 4
CAUSE = (
    "optimizer.step() follows only one in {} loops over the GlobalBatchLoader, so the batches of the others are not "
    "trained"
)
HINT = (
    "remove the script's gradient accumulation, give the loader the whole `global_batch_size`, and start again in a "
    "new --run-dir. To drop a batch on purpose, call optimizer.zero_grad() and then optimizer.step()"
)


class UpdateDistances:
    """The steps of a process's first updates."""

    def __init__(self) -> None:
        self._steps: list[int] = []

    def add(self, step: int) -> int | None:
        """Records an update. Returns the distance between the latest ones, if it is constant and more than 1."""
        if len(self._steps) == WATCHED_UPDATES:
            return None
        self._steps.append(step)
        distances = [later - earlier for earlier, later in itertools.pairwise(self._steps)][-EQUAL_DISTANCES:]
        is_constant = len(distances) == EQUAL_DISTANCES and len(set(distances)) == 1
        return distances[0] if is_constant and distances[0] > 1 else None
