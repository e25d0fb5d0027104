"""The loss curve of a run, in bounded memory."""

from __future__ import annotations

import math
from collections.abc import Callable

from slurm_ft.core.commits import from_record
from slurm_ft.core.events import Event, Kind, get_float, occurred_at

Bins = dict[int, tuple[float, float, float]]
"""Of each: how many steps, and the sums of their losses and of their seconds since the start."""


class LossCurve:
    """The mean loss of all replicas over time. Its bins become wider as the run goes on, so that they stay few."""

    MOST = 4000

    def __init__(self) -> None:
        self.width, self.start = 0.05, 0.0
        self.bins: Bins = {}

    def observe(self, event: Event) -> Event:
        """Take in what an event tells of the loss; gives the event."""
        if event.kind is Kind.COMMITS:
            for replicas, told in from_record(event):
                self._add((told.began + told.ended) / 2, told.loss, len(told) * len(replicas))
        elif event.kind in (Kind.COMMIT, Kind.PROGRESS):
            self._add(occurred_at(event), get_float(event.data, "loss"), 1)
        return event

    def _add(self, t: float, loss: float | None, count: int) -> None:
        if loss is None or not math.isfinite(loss):
            return
        self.start = self.start or t
        place = int((t - self.start) / self.width)
        known = self.bins.get(place, (0.0, 0.0, 0.0))
        self.bins[place] = known[0] + count, known[1] + count * loss, known[2] + count * (t - self.start)
        while len(self.bins) > self.MOST:
            self.width *= 2
            self.bins = _merged(self.bins, lambda place: place // 2)

    def points(self, start: float, end: float, most: int) -> list[tuple[float, float]]:
        """Time and loss, at most so many."""
        width = max((end - start) / max(1, most), 1e-9)
        merged = _merged(self.bins, lambda place: int((self.start + (place + 0.5) * self.width - start) / width))
        return [(self.start + t / count, loss / count) for _, (count, loss, t) in sorted(merged.items())]

    @property
    def steps(self) -> float:
        """Of all replicas."""
        return sum(count for count, _, _ in self.bins.values())


def _merged(bins: Bins, place_of: Callable[[int], int]) -> Bins:
    found: Bins = {}
    for place, (count, loss, t) in bins.items():
        known = found.get(place_of(place), (0.0, 0.0, 0.0))
        found[place_of(place)] = known[0] + count, known[1] + loss, known[2] + t
    return found
