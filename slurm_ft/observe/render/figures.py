"""Draws publication figures of a run with matplotlib (the `plots` extra).

Figures are one column wide and readable in black and white. They need only the event log, and long runs are
downsampled.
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
from slurm_ft.observe.incidents import STAGES
from slurm_ft.observe.render.figure_data import (
    PlottedRecovery,
    PlottedRun,
    Points,
    losses,
    participants,
    read_run,
    recovery,
    thin,
)
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.installation import install_hint

if TYPE_CHECKING:
    from matplotlib.axes import Axes

WIDTH = 3.5
"""The figure width in inches."""
MAX_MARKERS = 300
"""The maximum number of failure markers across a figure. Closer markers are merged."""
STYLE: Any = {
    "font.size": 8, "axes.labelsize": 8, "xtick.labelsize": 8, "ytick.labelsize": 8, "legend.fontsize": 8,
    "axes.spines.top": False, "axes.spines.right": False, "axes.linewidth": 0.6, "lines.linewidth": 1.0,
    "legend.frameon": False, "figure.constrained_layout.use": True, "savefig.dpi": 300,
    "text.parse_math": False, "text.usetex": False,  # do not interpret run names as TeX
    "pdf.fonttype": 42, "svg.hashsalt": "slurm-ft",  # TrueType fonts for journals; reproducible SVG IDs
}  # fmt: skip
UNDATED: Mapping[str, dict[str, Any]] = {".png": {}, ".svg": {"Date": None}, ".pdf": {"CreationDate": None}}
"""The supported file suffixes, with the metadata that omits the timestamp from each format."""
UNITS = ((300.0, 1.0, "s"), (3 * 3600.0, 60.0, "min"), (3 * 86_400.0, 3600.0, "h"), (math.inf, 86_400.0, "days"))
"""Units of the time axis: the longest duration to use it for, its length in seconds, and its name."""


def _draw_participants(axes: Axes, runs: Sequence[PlottedRun]) -> None:
    from matplotlib.ticker import MaxNLocator

    (run,) = runs
    points = participants(run)
    if not points:
        raise UsageError("no replica of this run has trained yet: there is nothing to draw")
    failures = [incident.failed - (run.ledger.began or 0.0) for incident in run.ledger.incidents.all]
    times = [t for t, _ in points if not math.isnan(t)] + failures
    counts = [count for _, count in points if not math.isnan(count)]
    top = 1.15 * max(counts)  # leaves room for the markers
    _, seconds, unit = next(row for row in UNITS if max(times) <= row[0])
    _line(axes, [(t / seconds, count) for t, count in points], "black")
    if failures:
        spacing = max(times) / seconds / MAX_MARKERS or 1.0
        markers = sorted({round(t / seconds / spacing) * spacing for t in failures})
        axes.plot(markers, [top] * len(markers), "v", color="black", markersize=3, linewidth=0, clip_on=False)
        axes.set_title(f"▾ {text.plural(len(failures), 'failure')}", loc="right", fontsize=8)
    axes.yaxis.set_major_locator(MaxNLocator(5, integer=True, min_n_ticks=1))
    axes.set(xlabel=f"time since the start ({unit})", ylabel="participating replicas")
    axes.set(xlim=(min(times) / seconds, None), ylim=(0, top))


def _draw_loss(axes: Axes, runs: Sequence[PlottedRun]) -> None:
    lines = [losses(run) for run in runs]
    values = [loss for points in lines for _, loss in points if not math.isnan(loss)]
    if not values:
        raise UsageError("the run has not reported a loss", "call slurm_ft.train.report(step, loss)")
    styles = ({"color": "black"}, {"color": "0.65", "linewidth": 2.5})
    curves = [_line(axes, points, zorder=-index, **styles[index]) for index, points in enumerate(lines)]
    if min(values) > 0 and max(values) > 30 * min(values):
        axes.set_yscale("log")
        axes.yaxis.set_major_formatter("{x:g}")
        axes.yaxis.set_minor_formatter("")
    if len(runs) > 1:
        labels = axes.legend(curves, ["" for _ in curves]).get_texts()
        for label, run in zip(labels, runs, strict=True):  # legend() would drop labels that start with _
            failures = text.plural(len(run.ledger.incidents.all), "failure")
            label.set_text(text.clean(f"{run.ledger.run_info.get('name') or 'run'}, {failures}"))
    axes.locator_params("x", nbins=5)
    axes.xaxis.set_major_formatter("{x:,.0f}")
    axes.set(xlabel="training step", ylabel="loss")


def _draw_recovery(axes: Axes, runs: Sequence[PlottedRun]) -> None:
    """Draws one row per recovery stage, followed by rows for the quorums and the replicas' commits."""
    (run,) = runs
    timeline = recovery(run)
    incident = timeline.incident
    width = timeline.end - timeline.start
    stages = sorted(
        (incident.stages[name], index, name) for index, name in enumerate(STAGES) if name in incident.stages
    )
    names = [name for _, _, name in stages]
    before = 0.0
    for row, (t, _, _) in enumerate(stages):
        axes.barh(row, t - before, left=before, height=0.6, color="0.35")
        axes.text(t + 0.01 * width, row, text.short(t), va="center")
        before = t
    if timeline.quorums:
        _quorum_row(axes, timeline, len(names))
        names.append("quorum (replicas)")
    rows = {incident.replica: f"replica {incident.replica}, failed"}
    if timeline.donor is not None:
        rows[timeline.donor] = f"replica {timeline.donor}, donor"
    row_of = {replica: len(names) + index for index, replica in enumerate(rows)}
    others = len(timeline.commits.keys() - rows.keys())
    for replica, times in timeline.commits.items():
        row = row_of.get(replica, len(names) + len(rows))
        downtime = (0.0, incident.stages.get("relaunched", 0.0)) if replica == incident.replica else (0.0, 0.0)
        axes.hlines([row, row], [timeline.start, downtime[1]], [downtime[0], timeline.end], color="0.65", linewidth=0.6)
        axes.vlines(times, row - 0.3, row + 0.3, color="black", linewidth=0.8)
    if timeline.donor is not None and "healed" in incident.stages:
        t = incident.stages["healed"]
        arrow = {"arrowstyle": "->", "linewidth": 0.8}
        axes.annotate("", (t, row_of[incident.replica]), (t, row_of[timeline.donor]), arrowprops=arrow)
    names += [*rows.values(), *([f"{others} others"] if others else [])]
    axes.axvline(0.0, color="black", linewidth=0.6, linestyle=":", zorder=0)
    axes.set_yticks(range(len(names)), names)
    axes.tick_params("y", length=0)
    axes.set(xlabel="time since the failure (s)", xlim=(timeline.start, timeline.end), ylim=(len(names) - 0.5, -0.5))


def _quorum_row(axes: Axes, timeline: PlottedRecovery, row: int) -> None:
    ends = [*(quorum.began for quorum in timeline.quorums[1:]), timeline.end]
    for index, (quorum, end) in enumerate(zip(timeline.quorums, ends, strict=True)):
        start = max(quorum.began, timeline.start) if index else timeline.start
        axes.barh(row, end - start, left=start, height=0.6, color="white", edgecolor="black", linewidth=0.6)
        share = (end - start) / (timeline.end - timeline.start)  # a long label would overlap the next bar
        label = f"{quorum.number} ({quorum.replicas})" if share > 0.22 else str(quorum.number) if share > 0.1 else ""
        axes.text((start + end) / 2, row, label, ha="center", va="center")


def _line(axes: Axes, points: Points, color: str, **style: Any) -> Any:
    shown = thin(points)
    return axes.plot([x for x, _ in shown], [y for _, y in shown], color=color, **style)[0]


@dataclass(frozen=True)
class Figure:
    """One kind of figure. `runs` is the maximum number of runs that it shows, and `height` is in inches."""

    description: str
    draw: Callable[[Axes, Sequence[PlottedRun]], None]
    height: float
    runs: int = 1


KINDS: Mapping[str, Figure] = {
    "participants": Figure("participating replicas and failures over time", _draw_participants, 1.8),
    "loss": Figure("loss by training step, for one or two runs", _draw_loss, 2.0, runs=2),
    "recovery": Figure("timeline of a typical recovery, with its quorums and the donor replica", _draw_recovery, 2.6),
}
FIGURES: Mapping[str, str] = {name: figure.description for name, figure in KINDS.items()}
"""The help text of each figure, by name."""


def draw(paths: Sequence[RunPaths], file: Path, name: str) -> None:
    """Draws the figure `name` for the given runs, in the format of the file's suffix. Raises UsageError."""
    figure = KINDS.get(name)
    if figure is None:
        raise UsageError(f"unknown figure `{name}`", f"figures: {', '.join(FIGURES)}")
    if len(paths) > figure.runs:
        raise UsageError(f"the figure `{name}` shows {text.plural(figure.runs, 'run')}, not {len(paths)}")
    save_figure(file, figure.height, lambda axes: figure.draw(axes, [read_run(run) for run in paths]))


def save_figure(file: Path, height: float, fill: Callable[[Axes], None]) -> None:
    """Creates axes in the common style, calls `fill` to draw on them, and saves the figure. Raises UsageError."""
    kind = file.suffix.lower()
    if kind not in UNDATED:
        raise UsageError(f"unsupported image format: `{file}`", "use the suffix .png, .svg or .pdf")
    try:
        import matplotlib
        from matplotlib.figure import Figure as Canvas
    except ImportError:
        raise UsageError("figures need matplotlib, which is not installed", install_hint("plots")) from None
    with matplotlib.rc_context(STYLE), warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="Glyph .* missing from")  # run names may use any alphabet
        canvas = Canvas(figsize=(WIDTH, height))
        fill(canvas.subplots())
        try:
            canvas.savefig(file, metadata=UNDATED[kind])
        except OSError as error:
            raise UsageError(f"cannot write `{file}`: {error.strerror}") from None
