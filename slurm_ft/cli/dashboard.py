"""The `slurm-ft dashboard` command."""

from __future__ import annotations

import click

from slurm_ft.cli import common
from slurm_ft.observe import runs


@common.command("dashboard", examples=("slurm-ft dashboard", "slurm-ft dashboard titan-4711 --port 8123"))
@common.run_argument
@click.option("--port", type=click.IntRange(0, 65535), default=0, metavar="N",
              help="The port to listen on.  [default: any free one]")  # fmt: skip
def dashboard_command(run: str | None, runs_folder: str, port: int) -> None:
    """Serve a live HTML report of a run, with the logs of all ranks.

    The server listens on localhost only and requires the token in the printed URL. Ctrl-C stops it without affecting
    the run.
    """
    from slurm_ft.observe.render.dashboard import Dashboard  # imports jinja2

    with Dashboard(runs.find(run, runs_folder), port) as dashboard:
        click.echo(dashboard.address)
        common.print_message(f"for remote access, run this on your own machine first: {dashboard.tunnel}")
        common.print_message("press Ctrl-C to stop the dashboard")
        dashboard.serve_forever()
