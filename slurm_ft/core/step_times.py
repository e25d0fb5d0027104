"""Keeps a replica's recent step times and pauses.

With a constant global batch, a step takes longer when fewer replicas share it. One rule keeps every timeout ahead of
that: a measured step counts `stretch` times as long for as long as fewer replicas train than have computed it. It never
counts as shorter, because a step also has parts that no further replica speeds up.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field

WINDOW = 32
LONG_PAUSE = 1.0
"""Pauses shorter than this many seconds are ignored."""


def stretch(before: int, now: int) -> int:
    """Returns the most by which a step that `before` replicas have shared can grow with `now`. 0 means unshared.

    It rounds up, because a step lasts as long as its busiest replica: one missing of 16 can double it.
    """
    return math.ceil(before / now) if 0 < now < before else 1


@dataclass
class StepTimes:
    """The recent intervals between a replica's progress reports in its current attempt, in seconds."""

    moved_at: float
    steps: deque[float] = field(default_factory=lambda: deque(maxlen=WINDOW))
    pauses: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=WINDOW))
    """The end time and duration of each long pause. Startup counts as an infinite pause."""
    sharers: int = 0
    """How many replicas now divide a constant global batch, or 0 without one."""
    _shared_by: deque[int] = field(default_factory=lambda: deque(maxlen=WINDOW))  # `sharers` at each of `steps`

    def __post_init__(self) -> None:
        self.pauses.append((self.moved_at, math.inf))

    def moved(self, now: float, steps: int = 1, step_seconds: float = 0.0) -> None:
        """Records `steps` new steps, of which all but the first took `step_seconds` each."""
        others = min(steps - 1, WINDOW)
        first = max(0.0, now - self.moved_at - (steps - 1) * step_seconds)
        if first >= LONG_PAUSE:
            self.pauses.append((now - (steps - 1) * step_seconds, first))
        self.add([first, *[step_seconds] * others], self.sharers)
        self.moved_at = now

    def add(self, steps: list[float], sharers: int) -> None:
        """Records the times of steps that so many replicas have shared."""
        self.steps.extend(steps)
        self._shared_by.extend([sharers] * len(steps))

    def expected(self, sharers: int) -> list[float]:
        """Returns what the recent steps would take at most if so many replicas shared them."""
        if not sharers:
            return list(self.steps)
        steps = zip(self.steps, self._shared_by, strict=True)
        return [seconds * stretch(before, sharers) for seconds, before in steps]

    @property
    def usual(self) -> list[float]:
        """The step times to expect now. The first one is left out, because it includes startup."""
        return self.expected(self.sharers)[1:]

    def moves(self, now: float, span: float) -> bool:
        """Returns whether the replica kept moving during the last `span` seconds, with no pause as long as `span`."""
        pauses = ((now, now - self.moved_at), *self.pauses)
        return all(pause < max(span, LONG_PAUSE) or ended <= now - span for ended, pause in pauses)
