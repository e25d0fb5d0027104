"""The `slurm-ft list` command."""

from __future__ import annotations

import time
from pathlib import Path

import click

from slurm_ft.cli import common
from slurm_ft.errors import RunFolderError
from slurm_ft.observe import listing


@common.command("list", examples=("slurm-ft list", "slurm-ft list --runs /shared/runs --json"))
@common.runs_option
@click.option("--noheader", is_flag=True, help="Omit the column headers.")
@common.json_option
def list_command(runs_folder: str, noheader: bool, as_json: bool) -> None:
    """List runs, newest first.

    STATE includes the exit code of a finished run. DEAD means that the run's controller died without recording an end.
    WAITING means that its job has not started.
    """
    folder = Path(runs_folder)
    now = time.time()
    if not folder.is_dir():
        raise RunFolderError(
            f"there is no directory `{folder}`", "pass the parent directory of the run folders with --runs"
        )
    entries = listing.entries(folder, now)
    common.warn(*(warning for entry in entries for warning in entry.warnings))
    if as_json:
        common.print_json(listing.to_json(entries, now))
        return
    if not entries:
        common.print_message(f"there are no runs in `{folder}`")
        return
    for line in listing.lines(entries, now, not noheader):
        click.echo(line)
