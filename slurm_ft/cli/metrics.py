"""The `slurm-ft metrics` command."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from importlib.resources import files
from pathlib import Path

import click

from slurm_ft.cli import common
from slurm_ft.errors import UsageError
from slurm_ft.observe import metrics, runs
from slurm_ft.observe.desertion import DesertedCheck
from slurm_ft.settings.option_types import POSITIVE_DURATION
from slurm_ft.util.files import write_atomic

LOOPBACK = "127.0.0.1"


@common.command(
    "metrics", examples=("slurm-ft metrics --serve 9180", "slurm-ft metrics titan-4711 --write titan.prom --every 15")
)
@common.run_argument
@click.option("--write", "file", type=click.Path(path_type=Path), metavar="FILE.prom",
              help="Write the metrics to a file for node exporter's textfile collector.")  # fmt: skip
@click.option("--every", type=POSITIVE_DURATION,
              help="With --write, update the file every DURATION until the run ends.")  # fmt: skip
@click.option("--serve", "listen", metavar="[ADDRESS:]PORT",
              help=f"Serve the metrics over HTTP until interrupted.  [default address: {LOOPBACK}]")  # fmt: skip
@click.option("--grafana", is_flag=True, help="Print a dashboard as JSON for import into Grafana.")
def metrics_command(
    run: str | None, runs_folder: str, file: Path | None, every: float | None, listen: str | None, grafana: bool
) -> None:
    """Print, write or serve a run's metrics in Prometheus format.

    Works on any machine that can read the run folder. `slurm-ft docs monitoring prometheus` lists the metrics.
    """
    if sum((file is not None, listen is not None, grafana)) > 1:
        raise UsageError("--write, --serve and --grafana are mutually exclusive", "choose one")
    if every is not None and file is None:
        raise UsageError("--every requires --write", "add --write FILE.prom")
    if grafana:
        click.echo(files("slurm_ft").joinpath("observe/grafana.json").read_text(encoding="utf-8"), nl=False)
        return
    address, port = parse_listen_address(listen) if listen is not None else ("", 0)
    paths = runs.find(run, runs_folder)
    run_metrics = metrics.RunMetrics(paths)
    if listen is not None:
        endpoint = metrics.serve(run_metrics, address, port, time.time)
        common.print_message(endpoint.url)
        endpoint.thread.join()
    elif file is not None:
        _write(run_metrics, file, every, DesertedCheck(paths))
    else:
        click.echo(metrics.text(run_metrics.read(time.time())), nl=False)


def parse_listen_address(listen: str) -> tuple[str, int]:
    """Parses `[ADDRESS:]PORT`, with an IPv6 address in brackets. Raises UsageError if it is malformed."""
    match = re.fullmatch(r"(?:\[([0-9a-fA-F:.]+)\]:|([^\[\]:]+):)?(\d{1,5})", listen, re.ASCII)
    if match is None or int(match[3]) > 65535:
        raise UsageError(f"invalid --serve `{listen}`", "write PORT or ADDRESS:PORT, such as 9180 or 0.0.0.0:9180")
    return match[1] or match[2] or LOOPBACK, int(match[3])


def _write(run_metrics: metrics.RunMetrics, file: Path, every: float | None, is_abandoned: Callable[[], bool]) -> None:
    """Writes the metrics file once, or repeatedly until the run ends or its controller dies."""
    if file.suffix != ".prom":
        raise UsageError(f"`{file}` does not end in .prom", "node exporter reads no other files")
    _write_once(run_metrics, file)
    while every is not None and not run_metrics.ended:
        time.sleep(every)
        every = None if is_abandoned() else every  # check first, so the final write includes all events
        try:
            _write_once(run_metrics, file)
        except UsageError as error:  # a full disk may have room again
            common.print_message(f"warning: {error.message}")


def _write_once(run_metrics: metrics.RunMetrics, file: Path) -> None:
    try:
        write_atomic(file, metrics.text(run_metrics.read(time.time())))
    except OSError as error:
        raise UsageError(f"`{file}` cannot be written: {error.strerror}", "choose a writable directory") from None
