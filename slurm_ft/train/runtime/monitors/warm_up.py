"""Guesses when a training is fully set up, so that its protection no longer changes. Needs only the standard library.

A program may take some steps before it creates its front end, such as a torchft Manager or an adapter. A training has
*settled* once so many steps have passed that no front end is expected to appear.
"""

from __future__ import annotations

import sys
import time

SETTLING_STEPS = 3
"""Front ends check their hooks in the first two steps, and a script may register its callback after the first."""
WARM_UP_STEPS = 50
"""Optimizer steps that a program can take before it creates its front end, such as a torchft Manager."""
WARM_UP_SECONDS = 120.0
"""Limits that warm-up if steps are slow. It counts from SETTLING_STEPS on, and so excludes compilation."""


class WarmUp:
    """Counts the first steps of one training, until it has settled."""

    def __init__(self) -> None:
        self.has_settled = False
        self._reported_steps = 0
        self._first_update: int | None = None  # as the observer counts
        self._completed_updates = 0
        self._deadline: float | None = None

    @property
    def steps(self) -> int:
        """The completed training steps, whether or not the program reports them."""
        return max(self._reported_steps, self._completed_updates)

    @property
    def may_precede_front_end(self) -> bool:
        """Whether the steps so far are likely to be followed by a front end."""
        if self.has_settled:
            return False
        return self.steps < SETTLING_STEPS or "torchft" in sys.modules

    def count_reported_step(self, has_front_end: bool) -> None:
        """Counts a training step that the program has reported or committed."""
        self._reported_steps += 1
        self._settle_if_due(has_front_end)

    def count_update(self, number: int, has_front_end: bool) -> None:
        """Counts the optimizer steps before the one with this number, which is about to begin."""
        if not self._first_update:
            self._first_update = number
        self._completed_updates = number - self._first_update
        self._settle_if_due(has_front_end)

    def _settle_if_due(self, has_front_end: bool) -> None:
        if self.has_settled or self.steps < SETTLING_STEPS:
            return
        if has_front_end or self._reported_steps >= SETTLING_STEPS:
            self.has_settled = True
            return
        # Bare optimizer steps may be a warm-up, so they get more time.
        now = time.monotonic()
        if self._deadline is None:
            self._deadline = now + WARM_UP_SECONDS
        self.has_settled = self.steps > WARM_UP_STEPS or now > self._deadline
