"""Plots how the number of spare nodes affects a plan."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from slurm_ft.observe.render import figures
from slurm_ft.plan.advice import Plan, simulate
from slurm_ft.util.statistics import median

if TYPE_CHECKING:
    from matplotlib.axes import Axes


HEIGHT = 2.0
"""The height of the figure in inches."""
RUNS_PER_POINT = 5


def draw_plan(plan: Plan, file: Path) -> None:
    """Plots training time against the number of spare nodes. Raises UsageError if the figure cannot be written."""
    figures.save_figure(file, HEIGHT, lambda axes: _fill(axes, plan))


def _fill(axes: Axes, plan: Plan) -> None:
    points = list(sweep_spares(plan))
    counts = [spares for spares, _ in points]
    middle = [median(shares) for _, shares in points]
    spread = [[m - min(shares) for m, (_, shares) in zip(middle, points, strict=True)],
              [max(shares) - m for m, (_, shares) in zip(middle, points, strict=True)]]  # fmt: skip
    axes.errorbar(counts, middle, spread, color="0.5", marker="o", markersize=3, elinewidth=0.6)
    chosen = counts.index(plan.setting.spares)
    axes.plot(counts[chosen], middle[chosen], "o", color="black", markersize=6)
    axes.set(xlabel="spares", ylabel="training time, % of allocation")


def sweep_spares(plan: Plan) -> Iterator[tuple[int, list[float]]]:
    """Yields numbers of spares, each with the percentage of the allocation that each simulated run spent training."""
    setting = plan.setting
    nodes = plan.setting.nodes
    stride = max(1, setting.spares // 3 // nodes, setting.replicas // 40) * nodes
    for spares in sorted({setting.spares + steps * stride for steps in range(-3, 4)}):
        replicas = (setting.hosts - spares) // nodes
        if spares >= 0 and replicas >= setting.min_replicas:
            other = replace(setting, spares=spares, replicas=replicas)
            part = 100 * replicas * nodes / setting.hosts
            yield spares, [part * outcome.goodput for outcome in simulate(other, RUNS_PER_POINT)]
