"""The `slurm-ft nodes` command."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

import click

from slurm_ft.cli import common
from slurm_ft.errors import UsageError
from slurm_ft.node_records.store import RecordReader
from slurm_ft.node_records.summary import Summary
from slurm_ft.observe import nodes
from slurm_ft.observe.text import plural
from slurm_ft.settings import config
from slurm_ft.slurm.hostlist import compress
from slurm_ft.util.units import parse_duration

MONTH = re.compile(r"[0-9]{4}-[0-9]{2}")


class LoadedSummary(NamedTuple):
    """A summary, where its records came from, and how many files of each user were ignored."""

    summary: Summary
    source: str
    ignored: Mapping[int, int]


@common.command("nodes", examples=("slurm-ft nodes", "slurm-ft nodes --since 90d --json"))
@click.option("--since", metavar="TIME",
              help="Start of the time range: a date such as 2026-03-01 or 2026-03-01T14:00, or a duration before now "
                   "such as 30d.  [default: 7d, or the setting bad_nodes_for]")  # fmt: skip
@click.option("--until", metavar="TIME", help="End of the time range.  [default: now]")
@click.option("--own", is_flag=True, help="Read your runs in --runs, even if the site collects records.")
@common.runs_option
@click.option(
    "--all", "show_all", is_flag=True, help=f"List all nodes that failed, not only the worst {nodes.MAX_ROWS}."
)
@common.json_option
@click.option("--prometheus", is_flag=True, help="Print metrics in Prometheus format.")
@click.option("--hostlist", is_flag=True, help="Print only the nodes that your runs avoid, for sbatch's --exclude.")
def nodes_command(
    since: str | None,
    until: str | None,
    own: bool,
    runs_folder: str,
    show_all: bool,
    as_json: bool,
    prometheus: bool,
    hostlist: bool,
) -> None:
    """Show failures by node and cause, and name the nodes to drain.

    Reads the records of all users from the directory in the setting node_records, or else your own runs. It drains
    nothing. `slurm-ft docs administration node-records` explains when a node counts as bad.
    """
    if as_json + prometheus + hostlist > 1:
        raise UsageError("--json, --prometheus and --hostlist are mutually exclusive", "choose one")
    summary, source, ignored = read_records(since, until, runs_folder, own)
    if as_json:
        common.print_json(nodes.to_json(summary, source, ignored))
    elif prometheus:
        click.echo(nodes.to_prometheus(summary), nl=False)
    elif hostlist:
        click.echo(compress(sorted(summary.bad_nodes(os.geteuid()))))
    else:
        click.echo("\n".join(nodes.lines(summary, source, show_all)))


def read_records(since: str | None, until: str | None, runs_folder: str, own: bool = False) -> LoadedSummary:
    """Sums up the site's records, or else the user's runs. Raises UsageError."""
    settings = config.settings(os.environ, Path.cwd())
    now = time.time()
    end = now if until is None else _parse_time(until, now)
    start = max(0.0, end - settings.single["bad_nodes_for"].value) if since is None else _parse_time(since, now)
    if start >= end:
        raise UsageError("the time range is empty", "--since must be in the past, and before --until")

    directory = settings.node_records(os.environ)
    if own or not directory:
        summary = Summary(nodes.own_records(Path(runs_folder), start), start, end)
        if not own and not summary.runs:
            common.warn(
                "the setting node_records is not set, so only your runs were read: "
                "see `slurm-ft docs administration node-records`"
            )
        return LoadedSummary(summary, f"your runs in {runs_folder}", {})
    reader = RecordReader(Path(directory), start, end)
    summary = Summary(reader.read(), start, end)
    for user, count in sorted(reader.ignored.items()):
        common.warn(f"ignored {plural(count, 'file')} of {nodes.user_name(user)}: invalid, or too many for one day")
    return LoadedSummary(summary, f"records in {directory}", reader.ignored)


def _parse_time(text: str, now: float) -> float:
    """Returns the Unix time of a local date or of a duration before now, between 1970 and now."""
    is_month = MONTH.fullmatch(text) is not None  # as a duration, Slurm would read it as days and hours
    try:
        t = datetime.fromisoformat(f"{text}-01" if is_month else text).timestamp()
    except (ValueError, OverflowError):
        try:
            t = now - parse_duration(text, bare=None)
        except UsageError:
            raise UsageError(
                f"`{text}` is not a time", "write for example 30d, 2026-03-01 or 2026-03-01T14:00"
            ) from None
    return min(max(0.0, t), now)
