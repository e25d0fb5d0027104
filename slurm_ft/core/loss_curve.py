"""The loss curve of a run, in bounded memory."""

from __future__ import annotations

import math
from collections.abc import Callable

from slurm_ft.core.commits import from_record
from slurm_ft.core.events import Event, Kind, get_float, occurred_at

Bins = dict[int, tuple[float, float, float]]
"""Maps a bin index to its step count, its sum of losses and its sum of seconds since the start."""


class LossCurve:
    """The mean loss of all replicas over time. The bin width doubles whenever there are more than MAX_BINS bins."""

    MAX_BINS = 4000

    def __init__(self) -> None:
        self.width = 0.05
        self.start = 0.0
        self.bins: Bins = {}

    def observe(self, event: Event) -> Event:
        """Adds the event's loss, if it has one. Returns the event, for use with `map`."""
        if event.kind is Kind.COMMITS:
            for replicas, batch in from_record(event):
                self._add((batch.began + batch.ended) / 2, batch.loss, len(batch) * len(replicas))
        elif event.kind in (Kind.COMMIT, Kind.PROGRESS):
            self._add(occurred_at(event), get_float(event.data, "loss"), 1)
        return event

    def _add(self, t: float, loss: float | None, count: int) -> None:
        if loss is None or not math.isfinite(loss):
            return
        self.start = self.start or t
        index = int((t - self.start) / self.width)
        sums = self.bins.get(index, (0.0, 0.0, 0.0))
        self.bins[index] = sums[0] + count, sums[1] + count * loss, sums[2] + count * (t - self.start)
        while len(self.bins) > self.MAX_BINS:
            self.width *= 2
            self.bins = _merged(self.bins, lambda index: index // 2)

    def points(self, start: float, end: float, max_points: int) -> list[tuple[float, float]]:
        """Returns (time, mean loss) pairs, downsampled to about `max_points`."""
        width = max((end - start) / max(1, max_points), 1e-9)
        merged = _merged(self.bins, lambda index: int((self.start + (index + 0.5) * self.width - start) / width))
        return [(self.start + t / count, loss / count) for _, (count, loss, t) in sorted(merged.items())]

    @property
    def steps(self) -> float:
        """The number of steps with a loss value, summed over all replicas."""
        return sum(count for count, _, _ in self.bins.values())


def _merged(bins: Bins, new_index: Callable[[int], int]) -> Bins:
    result: Bins = {}
    for index, (count, loss, t) in bins.items():
        sums = result.get(new_index(index), (0.0, 0.0, 0.0))
        result[new_index(index)] = sums[0] + count, sums[1] + loss, sums[2] + t
    return result
