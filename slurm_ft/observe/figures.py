"""Single figures of a run for a paper, drawn with matplotlib (the extra `plots`).

They are as wide as a column, can be read in black and white, and come from the events alone: they can be made while a
run lives and years after. A run of weeks has as many points as there are to see.

A replica takes part from its first commit until it fails, and not while its peers commit without it. Where nothing is
committed, it takes part while its ranks train.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from slurm_ft.errors import UsageError
from slurm_ft.observe import text
from slurm_ft.observe.figure_data import Points, Recovery, Run, losses, participants, read_run, recovery, thin
from slurm_ft.observe.incidents import STAGES
from slurm_ft.paths import RunPaths

if TYPE_CHECKING:
    from matplotlib.axes import Axes

WIDTH = 3.5
"""Inches."""
MOST_MARKS = 300
"""Side by side: two that are closer look like one."""
STYLE: Any = {
    "font.size": 8, "axes.labelsize": 8, "xtick.labelsize": 8, "ytick.labelsize": 8, "legend.fontsize": 8,
    "axes.spines.top": False, "axes.spines.right": False, "axes.linewidth": 0.6, "lines.linewidth": 1.0,
    "legend.frameon": False, "figure.constrained_layout.use": True, "savefig.dpi": 300,
    "text.parse_math": False, "text.usetex": False,  # a run's name is no formula
    "pdf.fonttype": 42, "svg.hashsalt": "slurm-ft",  # letters that journals take, and the same file each time
}  # fmt: skip
UNDATED: Mapping[str, dict[str, Any]] = {".png": {}, ".svg": {"Date": None}, ".pdf": {"CreationDate": None}}
"""The kinds of files, and what keeps the time out of each."""
UNITS = ((300.0, 1.0, "s"), (3 * 3600.0, 60.0, "min"), (3 * 86_400.0, 3600.0, "h"), (math.inf, 86_400.0, "days"))
"""How long a time line may be for its unit, that unit in seconds, and its name."""


def _draw_participants(axes: Axes, runs: Sequence[Run]) -> None:
    from matplotlib.ticker import MaxNLocator

    (run,) = runs
    points = participants(run)
    if not points:
        raise UsageError("no replica of this run has trained yet: nobody takes part")
    failures = [one.failed - (run.ledger.began or 0.0) for one in run.ledger.incidents.all]
    times = [t for t, _ in points if not math.isnan(t)] + failures
    counts = [count for _, count in points if not math.isnan(count)]
    complete = counts.index(max(counts))  # that replicas come one after the other at the start is no loss
    low, top = min(counts[complete:]) - 0.5, max(counts) + 0.5
    _, seconds, unit = next(row for row in UNITS if max(times) <= row[0])
    _line(axes, [(t / seconds, count) for t, count in points], "black")
    if failures:
        apart = max(times) / seconds / MOST_MARKS or 1.0
        marks = sorted({round(t / seconds / apart) * apart for t in failures})
        axes.plot(marks, [top] * len(marks), "v", color="black", markersize=3, linewidth=0, clip_on=False)
        axes.set_title(f"▾ {text.plural(len(failures), 'failure')}", loc="right", fontsize=8)
    axes.yaxis.set_major_locator(MaxNLocator(5, integer=True, min_n_ticks=1))
    axes.set(xlabel=f"time since the start ({unit})", ylabel="replicas that take part")
    axes.set(xlim=(min(times) / seconds, None), ylim=(low, top))


def _draw_loss(axes: Axes, runs: Sequence[Run]) -> None:
    lines = [losses(run) for run in runs]
    values = [loss for points in lines for _, loss in points if not math.isnan(loss)]
    if not values:
        raise UsageError("no loss is known", "report it: slurm_ft.train.report(step, loss)")
    looks = ({"color": "black"}, {"color": "0.65", "linewidth": 2.5})
    drawn = [_line(axes, points, zorder=-place, **looks[place]) for place, points in enumerate(lines)]
    if min(values) > 0 and max(values) > 30 * min(values):
        axes.set_yscale("log")
        axes.yaxis.set_major_formatter("{x:g}")
        axes.yaxis.set_minor_formatter("")
    if len(runs) > 1:
        told = axes.legend(drawn, ["" for _ in drawn]).get_texts()
        for words, run in zip(told, runs, strict=True):  # a label that begins with _ would be left out
            failures = text.plural(len(run.ledger.incidents.all), "failure")
            words.set_text(text.clean(f"{run.ledger.run_info.get('name') or 'run'}, {failures}"))
    axes.locator_params("x", nbins=5)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.set(xlabel="training step", ylabel="loss")


def _draw_recovery(axes: Axes, runs: Sequence[Run]) -> None:
    """A row for each part of the repair, and below those a row for the quorums and for whoever commits."""
    (run,) = runs
    found = recovery(run)
    incident, width = found.incident, found.end - found.start
    stages = sorted(
        (incident.stages[name], place, name) for place, name in enumerate(STAGES) if name in incident.stages
    )
    names, before = [name for _, _, name in stages], 0.0
    for row, (t, _, _) in enumerate(stages):
        axes.barh(row, t - before, left=before, height=0.6, color="0.35")
        axes.text(t + 0.01 * width, row, text.short(t), va="center")
        before = t
    if found.quorums:
        _quorum_row(axes, found, len(names))
        names.append("quorum (replicas)")
    rows = {incident.replica: f"replica {incident.replica}, failed"}
    if found.donor is not None:
        rows[found.donor] = f"replica {found.donor}, donor"
    places = {replica: len(names) + place for place, replica in enumerate(rows)}
    others = len(found.commits.keys() - rows.keys())
    for replica, times in found.commits.items():
        row = places.get(replica, len(names) + len(rows))
        away = (0.0, incident.stages.get("relaunched", 0.0)) if replica == incident.replica else (0.0, 0.0)
        axes.hlines([row, row], [found.start, away[1]], [away[0], found.end], color="0.65", linewidth=0.6)
        axes.vlines(times, row - 0.3, row + 0.3, color="black", linewidth=0.8)
    if found.donor is not None and "healed" in incident.stages:
        t, arrow = incident.stages["healed"], {"arrowstyle": "->", "linewidth": 0.8}
        axes.annotate("", (t, places[incident.replica]), (t, places[found.donor]), arrowprops=arrow)
    names += [*rows.values(), *([f"{others} others"] if others else [])]
    axes.axvline(0.0, color="black", linewidth=0.6, linestyle=":", zorder=0)
    axes.set_yticks(range(len(names)), names)
    axes.tick_params("y", length=0)
    axes.set(xlabel="time since the failure (s)", xlim=(found.start, found.end), ylim=(len(names) - 0.5, -0.5))


def _quorum_row(axes: Axes, found: Recovery, row: int) -> None:
    ends = [*(quorum.began for quorum in found.quorums[1:]), found.end]
    for place, (quorum, end) in enumerate(zip(found.quorums, ends, strict=True)):
        start = max(quorum.began, found.start) if place else found.start
        axes.barh(row, end - start, left=start, height=0.6, color="white", edgecolor="black", linewidth=0.6)
        share = (end - start) / (found.end - found.start)  # what does not fit would stand in the next one
        words = f"{quorum.number} ({quorum.replicas})" if share > 0.22 else str(quorum.number) if share > 0.1 else ""
        axes.text((start + end) / 2, row, words, ha="center", va="center")


def _line(axes: Axes, points: Points, color: str, **look: Any) -> Any:
    shown = thin(points)
    return axes.plot([x for x, _ in shown], [y for _, y in shown], color=color, **look)[0]


@dataclass(frozen=True)
class Figure:
    """One kind of figure. `runs` is how many it can show at most, `height` is in inches."""

    words: str
    draw: Callable[[Axes, Sequence[Run]], None]
    height: float
    runs: int = 1


KINDS: Mapping[str, Figure] = {
    "participants": Figure("how many replicas take part over time, with the failures", _draw_participants, 1.8),
    "loss": Figure("loss against steps; with a second run, that one beside it", _draw_loss, 2.0, runs=2),
    "recovery": Figure("the time line of one recovery, with its quorums and the donor", _draw_recovery, 2.6),
}
FIGURES: Mapping[str, str] = {name: figure.words for name, figure in KINDS.items()}
"""The names of all figures, each with a line of help."""


def draw(paths: Sequence[RunPaths], file: Path, name: str) -> None:
    """Draw this figure of these runs into a file, whose suffix says of which kind it is. Raises UsageError."""
    figure = KINDS.get(name)
    if figure is None:
        raise UsageError(f"there is no figure `{name}`", f"figures: {', '.join(FIGURES)}")
    if len(paths) > figure.runs:
        raise UsageError(f"the figure `{name}` shows {text.plural(figure.runs, 'run')}, not {len(paths)}")
    save_figure(file, figure.height, lambda axes: figure.draw(axes, [read_run(one) for one in paths]))


def save_figure(file: Path, height: float, fill: Callable[[Axes], None]) -> None:
    """Write what `fill` draws into a file, in the style of all figures. Raises UsageError."""
    kind = file.suffix.lower()
    if kind not in UNDATED:
        raise UsageError(f"`{file}` does not say which kind of picture it is to be", "end it in .png, .svg or .pdf")
    try:
        import matplotlib
        from matplotlib.figure import Figure as Canvas
    except ImportError:
        raise UsageError("figures need matplotlib, which is not installed", 'pip install "slurm-ft[plots]"') from None
    with matplotlib.rc_context(STYLE), warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="Glyph .* missing from")  # a name may be in any script
        canvas = Canvas(figsize=(WIDTH, height))
        fill(canvas.subplots())
        try:
            canvas.savefig(file, metadata=UNDATED[kind])
        except OSError as error:
            raise UsageError(f"cannot write `{file}`: {error.strerror}") from None
