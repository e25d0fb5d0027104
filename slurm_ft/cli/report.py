"""The `slurm-ft report` command."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from pathlib import Path

import click

from slurm_ft import optional
from slurm_ft.cli import common
from slurm_ft.errors import UsageError
from slurm_ft.observe import accounting, liveness, report, runs
from slurm_ft.observe.comparison import comparison
from slurm_ft.run_folder import event_log
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import cluster_of

PLOTS = (".png", ".svg", ".pdf")


@common.command(
    "report", examples=("slurm-ft report titan-4711 --html run.html", "slurm-ft report titan-4711 titan-4712")
)
@common.run_argument
@click.argument("other", required=False, metavar="[OTHER]")
@common.json_option
@click.option(
    "--html",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Write the report with charts as a self-contained HTML page.",
)
@click.option(
    "--plot",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Write one figure as .png, .svg or .pdf.",
)
@click.option("--figure", metavar="NAME", help="Figure for --plot. An unknown name prints the choices.")
@click.option("--sacct", is_flag=True, help="Compare the run's job steps with Slurm's accounting records.")
@click.option("--clusters", default="", metavar="NAME", help="Cluster to query with --sacct, on multi-cluster sites.")
def report_command(
    run: str | None,
    other: str | None,
    runs_folder: str,
    as_json: bool,
    html: Path | None,
    plot: Path | None,
    figure: str | None,
    sacct: bool,
    clusters: str,
) -> None:
    """Report a run's replicas, incidents, recovery times and goodput, with recommendations.

    Works during and after the run. With OTHER, compares two runs.
    `slurm-ft docs monitoring the-report` defines each number.
    """
    paths = [runs.find(run, runs_folder)]
    if other is not None:
        paths.append(runs.find(other, runs_folder))
        if html or sacct:
            raise UsageError(f"{'--html' if html else '--sacct'} is for one run", "remove the second run")
    if figure and not plot:
        raise UsageError("--figure is for --plot", "add --plot FILE")
    if plot:
        _plot(paths, plot, figure)
    if html:
        _write_page(paths[0], html)
    if plot or html:
        return
    if other is not None:
        _compare(paths, as_json)
    else:
        _report(paths[0], as_json, sacct, clusters)


def _plot(paths: Sequence[RunPaths], file: Path, name: str | None) -> None:
    if file.suffix.lower() not in PLOTS:
        raise UsageError(f"`{file}` does not end in {', '.join(PLOTS)}", "the file extension selects the format")
    figures = optional.figures_module()
    if name is not None and name not in figures.FIGURES:
        known = "; ".join(f"{known}: {content}" for known, content in figures.FIGURES.items())
        raise UsageError(f"there is no figure `{name}`", known)
    figures.draw(paths, file, name or next(iter(figures.FIGURES)))
    common.print_message(f"wrote {file}")


def _write_page(paths: RunPaths, file: Path) -> None:
    content = optional.report_page(paths)
    try:
        file.write_text(content, encoding="utf-8")
    except OSError as error:
        raise UsageError(f"`{file}` cannot be written: {error.strerror}", "choose another file name") from None
    common.print_message(f"wrote {file}")


def _compare(paths: Sequence[RunPaths], as_json: bool) -> None:
    reports = [report.of_run(run_paths, queries_slurm=True) for run_paths in paths]
    now = time.time()
    alive = [
        liveness.is_alive(run_paths, computed.status, now) for run_paths, computed in zip(paths, reports, strict=True)
    ]
    if as_json:
        common.print_json({"schema": 1, "runs": list(map(report.to_json, reports, alive))})
        return
    for line in comparison(reports, alive):
        click.echo(line)


def _report(paths: RunPaths, as_json: bool, sacct: bool, clusters: str) -> None:
    computed = report.of_run(paths, queries_slurm=True)
    alive = liveness.is_alive(paths, computed.status, time.time())
    if not computed.sessions:
        common.warn(f"`{paths.events}` has no events yet: the run has not started")
    accounts = None
    if sacct:
        events = list(event_log.read(paths.events))
        rows = accounting.query(events, clusters or cluster_of(os.environ))
        accounts = accounting.reconcile(events, computed.incidents, rows, computed.status.ended)
    if as_json:
        value = report.to_json(computed, alive)
        if accounts is not None:
            value = value | {"accounting": accounting.to_json(accounts)}
        common.print_json(value)
        return
    lines = list(report.lines(computed, alive))
    if accounts is not None:
        lines += accounting.lines(accounts)
    for line in lines:
        click.echo(line)
