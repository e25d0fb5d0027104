"""Computes the SVG charts of the report page."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.text import span

COLUMNS = 1000
"""The width of a chart in SVG units. Curves have at most a few points per unit."""


@dataclass(frozen=True)
class Axis:
    """The horizontal axis, between two Unix times or training steps."""

    start: float
    end: float

    def x(self, t: float) -> float:
        """Converts a value to an x coordinate between 0 and COLUMNS."""
        part = (t - self.start) / (self.end - self.start) if self.end > self.start else 0.0
        return round(COLUMNS * min(1.0, max(0.0, part)), 1)

    @property
    def ticks(self) -> list[tuple[float, str]]:
        """The position of each tick in percent of the width, with the time since the start as its label."""
        duration = self.end - self.start
        step = next((step for step in TICKS if duration / step <= 8), math.ceil(duration / 8 / TICKS[-1]) * TICKS[-1])
        return [(self.x(self.start + n * step) / 10, _tick(n * step)) for n in range(int(duration / step) + 1)]


def _tick(seconds: float) -> str:
    return f"{seconds:g} s" if 0 < seconds < 60 else span(seconds) if seconds else "0"


TICKS = (0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 30, *(60 * n for n in (1, 2, 5, 10, 20, 30)),
         *(3600 * n for n in (1, 2, 3, 6, 12)), *(86400 * n for n in (1, 2, 7, 14, 30)))  # fmt: skip


@dataclass(frozen=True)
class Chart:
    """SVG paths in a box of COLUMNS x 100. The ticks are (percent, label): `values` from the top, `ticks` from the
    left."""

    line: str
    area: str
    values: list[tuple[float, str]]
    ticks: list[tuple[float, str]]


def participants_chart(changes: Sequence[tuple[float, int]], axis: Axis, total: int) -> Chart:
    """Charts the number of training replicas. Of many changes at one x coordinate, keeps the extremes and the last."""
    dense = len(changes) > COLUMNS
    columns: dict[float, list[int]] = {}
    for t, value in changes:
        columns.setdefault(round(axis.x(t)) if dense else axis.x(t), []).append(value)
    base = _base([value for _, value in changes], total)

    def y(value: int) -> float:
        return round(100 * (total - value) / (total - base), 2)

    path = [f"M0 {y(0):g}"]
    for x, values in columns.items():
        visible = values if len(values) < 4 else [min(values), max(values), values[-1]]
        path.append(f"H{x:g}" + "".join(f"V{y(value):g}" for value in visible))
    line = "".join(path) + f"H{COLUMNS}"
    step = math.ceil((total - base) / 4)
    labels = [(y(value), str(value)) for value in range(total, base - 1, -step)]
    return Chart(line, "" if base else f"{line}V100H0Z", labels, axis.ticks)


def _base(counts: Sequence[int], total: int) -> int:
    """Returns the bottom of the y-axis, chosen so that losing 1 of 64 replicas is visible. Ignores startup and
    shutdown."""
    full = [index for index, count in enumerate(counts) if count >= total]
    lowest = min(counts[full[0] : full[-1] + 1]) if full else 0
    return max(0, total - 4 * (total - lowest)) if lowest < total else 0


def loss_chart(ledger: Ledger) -> Chart | None:
    """Charts the mean loss over training steps. Returns None if no replica reported a loss."""
    points = ledger.loss.points(COLUMNS)
    if not points:
        return None
    low, high = _y_range([loss for _, loss in points])
    first = points[0][0]
    axis = Axis(first, max(points[-1][0], first + 2))  # wide enough for ticks at whole steps
    path = "L".join(f"{axis.x(step):g} {100 * (high - loss) / (high - low):.1f}" for step, loss in points)
    values = [(100 * (high - value) / (high - low), f"{value:g}") for value in _round_values(low, high)]
    ticks = [(axis.x(step) / 10, f"{step:.0f}") for step in _round_values(axis.start, axis.end)]
    return Chart(f"M{path}h0", "", values, ticks)


def _y_range(values: Sequence[float]) -> tuple[float, float]:
    """Returns the y-axis range for `values`. Rare spikes are clipped at the top."""
    ranked = sorted(values)
    low = ranked[0]
    p97 = ranked[int(0.97 * len(ranked))]
    high = ranked[-1]
    high = min(high, low + 4 * (p97 - low)) if p97 > low else high
    margin = 0.06 * (high - low) or abs(high) * 0.1 or 1.0
    return low - margin, high + margin


def _round_values(low: float, high: float) -> list[float]:
    """Returns two to five round tick values between `low` and `high`."""
    size = 10 ** math.floor(math.log10((high - low) / 2))
    step = next(size * n for n in (1, 2, 5, 10) if (high - low) / (size * n) <= 5)
    return [float(f"{n * step:.6g}") for n in range(math.ceil(low / step), math.floor(high / step) + 1)]
