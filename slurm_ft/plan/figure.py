"""Plots how the number of spare nodes affects a plan."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING

from slurm_ft.observe import figures
from slurm_ft.plan.advice import Plan, simulate

if TYPE_CHECKING:
    from matplotlib.axes import Axes


HEIGHT = 2.0
"""Inches."""
EACH = 5
"""Simulated runs of each number of spares."""


def draw_plan(found: Plan, file: Path) -> None:
    """Draw what its number of spares is worth beside others, as the part of the allocation's time that is trained.

    Raises UsageError.
    """
    figures.save_figure(file, HEIGHT, lambda axes: _fill(axes, found))


def _fill(axes: Axes, found: Plan) -> None:
    points = list(trained(found))
    places, middle = [spares for spares, _ in points], [median(shares) for _, shares in points]
    spread = [[m - min(shares) for m, (_, shares) in zip(middle, points, strict=True)],
              [max(shares) - m for m, (_, shares) in zip(middle, points, strict=True)]]  # fmt: skip
    axes.errorbar(places, middle, spread, color="0.5", marker="o", markersize=3, elinewidth=0.6)
    chosen = places.index(found.setting.spares)
    axes.plot(places[chosen], middle[chosen], "o", color="black", markersize=6)
    axes.set(xlabel="spares", ylabel="trained, % of the allocation")


def trained(found: Plan) -> Iterator[tuple[int, list[float]]]:
    """Numbers of spares, each with the percents of the allocation's time that simulated runs trained."""
    setting, nodes = found.setting, found.setting.nodes
    apart = max(1, setting.spares // 3 // nodes, setting.replicas // 40) * nodes
    for spares in sorted({setting.spares + steps * apart for steps in range(-3, 4)}):
        replicas = (setting.hosts - spares) // nodes
        if spares >= 0 and replicas >= setting.min_replicas:
            other = replace(setting, spares=spares, replicas=replicas)
            part = 100 * replicas * nodes / setting.hosts
            yield spares, [part * outcome.goodput for outcome in simulate(other, EACH)]
