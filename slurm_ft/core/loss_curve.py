"""The loss curve of a run, in bounded memory."""

from __future__ import annotations

import math
from collections.abc import Callable

from slurm_ft.core.commits import from_record
from slurm_ft.core.events import Event, Kind, get_float, get_int

Bins = dict[int, tuple[float, float, float]]
"""Maps a bin index to its step count, its sum of losses and its sum of training steps."""


class LossCurve:
    """The mean loss of all replicas by training step. The bin width doubles when there are more than MAX_BINS."""

    MAX_BINS = 4000

    def __init__(self) -> None:
        self.width = 1
        self.bins: Bins = {}
        self._reported = (0, 0)  # the first replica's attempt and step

    def observe(self, event: Event) -> Event:
        """Adds the event's loss, if it has one. Returns the event, for use with `map`."""
        data = event.data
        if event.kind is Kind.COMMITS:
            for replicas, batch in from_record(event):
                first, last = batch.train or (batch.first, batch.last)
                self._add((first + last) / 2, batch.loss, len(batch) * len(replicas))
        elif event.kind is Kind.ROLLED_BACK:
            bins_kept = ((get_int(data, "step") or 0) + 1) // self.width
            self.bins = {index: sums for index, sums in self.bins.items() if index < bins_kept}
        elif event.kind in (Kind.COMMIT, Kind.PROGRESS):
            if event.kind is Kind.PROGRESS and event.replica == 0:
                self._forget_earlier_training(event)
            step = get_int(data, "loss_step") or get_int(data, "train_step") or get_int(data, "step")
            self._add(step, get_float(data, "loss"), 1)
        return event

    def _forget_earlier_training(self, event: Event) -> None:
        """Starts a new curve if another training has begun, whose losses must not be averaged in.

        That is so if the step halves without a restart. A smaller fall is the last report of a rank that was behind.
        """
        attempt = get_int(event.data, "attempt") or 0
        step = get_int(event.data, "step") or 0
        last_attempt, last_step = self._reported
        if attempt == last_attempt and 2 * step <= last_step:
            self.width = 1
            self.bins = {}
        self._reported = (attempt, step)

    def _add(self, step: float | None, loss: float | None, count: int) -> None:
        if step is None or loss is None or not math.isfinite(loss):
            return
        index = int(step / self.width)
        sums = self.bins.get(index, (0.0, 0.0, 0.0))
        self.bins[index] = sums[0] + count, sums[1] + count * loss, sums[2] + count * step
        while len(self.bins) > self.MAX_BINS:
            self.width *= 2
            self.bins = _merged(self.bins, lambda index: index // 2)

    def points(self, max_points: int) -> list[tuple[float, float]]:
        """Returns (training step, mean loss) pairs, downsampled to about `max_points`."""
        bins_per_point = (max(self.bins, default=0) - min(self.bins, default=0)) // max_points + 1
        merged = _merged(self.bins, lambda index: index // bins_per_point)
        return [(steps / count, loss / count) for _, (count, loss, steps) in sorted(merged.items())]


def _merged(bins: Bins, new_index: Callable[[int], int]) -> Bins:
    result: Bins = {}
    for index, (count, loss, steps) in bins.items():
        sums = result.get(new_index(index), (0.0, 0.0, 0.0))
        result[new_index(index)] = sums[0] + count, sums[1] + loss, sums[2] + steps
    return result
