"""Keeps a replica's recent step times and pauses."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field

WINDOW = 32
LONG_PAUSE = 1.0
"""Pauses shorter than this many seconds are ignored."""


@dataclass
class StepTimes:
    """The recent intervals between a replica's progress reports in its current attempt, in seconds."""

    moved_at: float
    steps: deque[float] = field(default_factory=lambda: deque(maxlen=WINDOW))
    pauses: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=WINDOW))
    """The end time and duration of each long pause. Startup counts as an infinite pause."""

    def __post_init__(self) -> None:
        self.pauses.append((self.moved_at, math.inf))

    def moved(self, now: float, steps: int = 1, step_seconds: float = 0.0) -> None:
        """Records `steps` new steps, of which all but the first took `step_seconds` each."""
        others = min(steps - 1, WINDOW)
        first = max(0.0, now - self.moved_at - (steps - 1) * step_seconds)
        if first >= LONG_PAUSE:
            self.pauses.append((now - (steps - 1) * step_seconds, first))
        self.steps.append(first)
        self.steps.extend([step_seconds] * others)
        self.moved_at = now

    @property
    def usual(self) -> list[float]:
        """The recent step times, without the first one, which includes startup."""
        return list(self.steps)[1:]

    def moves(self, now: float, span: float) -> bool:
        """Returns whether the replica kept moving during the last `span` seconds, with no pause as long as `span`."""
        pauses = ((now, now - self.moved_at), *self.pauses)
        return all(pause < max(span, LONG_PAUSE) or ended <= now - span for ended, pause in pauses)
