"""Finds the time by which steps have taken longer than usual, and tells the stalls after failures from other waits."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import accumulate

from slurm_ft.core.commits import WAIT_FACTOR
from slurm_ft.observe.incidents import Incident
from slurm_ft.observe.segments import Segment

MIN_SAMPLES = 5
"""The minimum number of steps for a median step time."""


@dataclass
class Delays:
    """Delays in replica-seconds.

    Attributes:
        waiting: Those of kept steps that no failure explains.
        stalled: Those of healthy replicas that a failure or a heal has caused.
        stalled_in_kept: The stalls in steps that were kept.
    """

    waiting: float = 0.0
    stalled: float = 0.0
    stalled_in_kept: float = 0.0


def measure_delays(segments: Mapping[Segment, int], incidents: Iterable[Incident], has_constant_batch: bool) -> Delays:
    """Compares the counted segments with the median step time. Only `incidents` and failed votes can cause stalls."""
    delays = Delays()
    median = _median_step_time(segments)
    if median is None:
        return delays
    disturbances = _Disturbances(incidents, step_seconds=median)
    exposure = {segment: disturbances.exposure(segment) for segment in segments if segment.units}
    undisturbed = {segment: segments[segment] for segment, exposed in exposure.items() if not exposed}
    if undisturbed_median := _median_step_time(undisturbed):
        median = undisturbed_median
    # With a constant global batch, the survivors take longer because they do more.
    usual = WAIT_FACTOR * median if has_constant_batch else median

    for segment, exposed in exposure.items():
        count = segments[segment]
        stall = min(exposed, max(0.0, segment.seconds - usual * segment.units))
        if segment.weight or segment.fresh:  # otherwise it is the replica's own hang
            delays.stalled += count * (1 - segment.planned) * stall
        delays.stalled_in_kept += count * segment.fresh * stall
        if segment.weight:
            excess = max(segment.waited, segment.seconds - WAIT_FACTOR * median * segment.units)
            delays.waiting += count * segment.fresh * max(0.0, excess - stall)
    return delays


def _median_step_time(segments: Mapping[Segment, int]) -> float | None:
    """Returns the median step time in seconds, or None if there are too few samples."""
    steps = ((segment, count) for segment, count in segments.items() if segment.units and segment.fresh)
    step_times = sorted(
        ((segment.seconds - segment.waited) / segment.units, count * segment.weight) for segment, count in steps
    )
    ends = list(accumulate(weight for _, weight in step_times))
    if not ends or ends[-1] < MIN_SAMPLES:
        return None
    # A weighted median: each step time counts as often as its weight says.
    total_weight = ends[-1]
    low, _ = step_times[bisect_right(ends, (total_weight - 1) // 2)]
    high, _ = step_times[bisect_right(ends, total_weight // 2)]
    return (low + high) / 2


class _Disturbances:
    """The periods in which survivors may stall."""

    def __init__(self, incidents: Iterable[Incident], step_seconds: float) -> None:
        periods = sorted(period for incident in incidents for period in _periods_of(incident, step_seconds))
        self._starts = [start for start, _ in periods]
        self._ends = list(accumulate((end for _, end in periods), max))  # a running maximum, so that it is sorted

    def exposure(self, segment: Segment) -> float:
        """Returns the most seconds by which failures can have delayed a segment."""
        if segment.has_failed:
            return segment.seconds
        index = bisect_left(self._ends, segment.start)
        if index == len(self._ends):
            return 0.0
        end = min(segment.end, self._ends[index]) if segment.is_batch else segment.end
        return max(0.0, end - max(segment.start, self._starts[index]))


def _periods_of(incident: Incident, step_seconds: float) -> Iterator[tuple[float, float]]:
    """Yields the start and end of two periods: until a failure is detected, and while its replica rejoins.

    They include the next step, in which the survivors notice the failure, or a healed replica may still compile.
    """
    stages = incident.stages
    yield incident.failed, incident.failed + stages.get("detected", 0.0) + step_seconds
    rejoins = [stages[name] for name in ("head", "imported", "joined", "committed") if name in stages]
    if rejoins:
        yield incident.failed + min(rejoins), incident.failed + max(stages.values()) + step_seconds
