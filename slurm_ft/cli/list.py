"""The `slurm-ft list` command."""

from __future__ import annotations

import time
from pathlib import Path

import click

from slurm_ft.cli import common
from slurm_ft.errors import RunFolderError
from slurm_ft.observe import listing, runs
from slurm_ft.observe.status import describe_queue
from slurm_ft.util import lookup


@common.command("list", examples=("slurm-ft list", "slurm-ft list --runs /shared/runs --json"))
@common.runs_option
@click.option("--noheader", is_flag=True, help="Omit the column headers.")
@common.json_option
def list_command(runs_folder: str, noheader: bool, as_json: bool) -> None:
    """List runs, newest first.

    STATE includes the exit code of a finished run. DEAD means that the run's controller died without recording an end.
    QUEUED means that a job for it is in Slurm's queue, and WAITING that its job has not started it.
    NEVER_RAN means that its job was cancelled or failed before that.
    """
    folder = Path(runs_folder)
    now = time.time()
    if not lookup.is_dir(folder):
        hint = runs.hint_for_elsewhere() or "pass the parent directory of the run folders with --runs"
        raise RunFolderError(f"there is no directory `{folder}`", hint)
    entries = listing.entries(folder, now)
    common.warn(*(warning for entry in entries for warning in entry.warnings))
    common.warn(*{describe_queue(entry.status) for entry in entries if entry.status.queue_error})
    if as_json:
        common.print_json(listing.to_json(entries, now))
        return
    if not entries:
        common.print_message(f"there are no runs in `{folder}`")
        if elsewhere := runs.hint_for_elsewhere():
            common.print_message(f"hint: {elsewhere}")
        return
    for line in listing.lines(entries, now, not noheader):
        click.echo(line)
