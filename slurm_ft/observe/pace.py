"""Measures the recent time per training step from a run's events, to estimate when the training ends."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import NamedTuple

from slurm_ft.core import notes
from slurm_ft.core.commits import from_record
from slurm_ft.core.events import Event, Kind, get_int, get_number, occurred_at

WINDOW_SECONDS = 1800.0
"""Long enough to include the evaluations and checkpoints that recur during the training."""
MAX_POINTS = 1000


class _Point(NamedTuple):
    t: float
    step: int


class StepPace:
    """Follows the highest training step. Restarts, hangs and the time between jobs do not count as step time.

    Attributes:
        step_seconds: The mean time per training step, or None until two steps have been seen.
        total_steps: The step at which the program has said that it ends, or None.
    """

    def __init__(self) -> None:
        self.step_seconds: float | None = None
        self.total_steps: int | None = None
        self._points: deque[_Point] = deque(maxlen=MAX_POINTS)
        self._has_first_step = True

    def observe(self, event: Event) -> None:
        if event.kind is Kind.RUN_STARTED:
            self.total_steps = None  # the new job may have other arguments
        if event.kind in (Kind.RUN_STARTED, Kind.RANKS_STARTED) or notes.topic(event) is notes.Topic.LEFT_OUT:
            self._points.clear()
            self._has_first_step = True
        elif event.kind is Kind.PROGRESS:
            self.total_steps = get_int(event.data, "total_steps") or self.total_steps
        for t, step, _ in samples(event):
            if step is not None:
                self._add(t, step)

    def _add(self, t: float, step: int) -> None:
        points = self._points
        if points and (t <= points[-1].t or step <= points[-1].step):
            return
        points.append(_Point(t, step))
        if self._has_first_step and len(points) > 2:  # the first step may include minutes of compilation
            self._has_first_step = False
            points.popleft()
        while len(points) > 2 and t - points[1].t >= WINDOW_SECONDS:
            points.popleft()
        if len(points) > 1:
            self.step_seconds = (t - points[0].t) / (step - points[0].step)

    def seconds_left(self, step: int | None, total_steps: int | None) -> float | None:
        """Returns the training time from `step` to `total_steps`, or None if it is unknown or over."""
        if step is None or total_steps is None:
            return None
        if self.step_seconds is None or step >= total_steps:
            return None
        return (total_steps - step) * self.step_seconds


def samples(event: Event) -> Iterator[tuple[float, int | None, float | None]]:
    """Yields (time, training step, loss) for each progress sample in an event."""
    data = event.data
    if event.kind is Kind.COMMITS:
        for _, commits in from_record(event):
            first, last = commits.train or (None, None)
            yield commits.began, first, None
            yield commits.ended, last, commits.loss
    elif event.kind in (Kind.COMMIT, Kind.PROGRESS) and event.replica is not None:
        step = get_int(data, "train_step" if event.kind is Kind.COMMIT else "step")
        yield occurred_at(event), step, get_number(data, "loss")
