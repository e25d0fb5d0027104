"""The `slurm-ft logs` command."""

from __future__ import annotations

import sys

import click

from slurm_ft.cli import common
from slurm_ft.core.roles import replicas_of
from slurm_ft.errors import UsageError
from slurm_ft.observe import liveness, logs, runs
from slurm_ft.observe.desertion import DesertedCheck

FOLLOWED_LINES = 10


@common.command("logs", examples=("slurm-ft logs 2/0 -n 50", "slurm-ft logs titan-4711 -f"))
@common.run_argument
@click.argument("replica", required=False, metavar="[REPLICA[/RANK]]")
@click.option("--role", metavar="NAME", help="Select the replicas of this mesh of a Monarch job.")
@click.option("-f", "--follow", "following", is_flag=True, help="Print new output until the run ends.")
@click.option(
    "--attempt", type=click.IntRange(min=1), metavar="N", help="Show the replica's Nth start.  [default: the latest]"
)
@click.option(
    "-n", "--lines", type=click.IntRange(min=0), metavar="LINES",
    help=f"Print the last LINES of each log.  [default: all, or {FOLLOWED_LINES} with --follow]",
)  # fmt: skip
def logs_command(
    run: str | None,
    replica: str | None,
    runs_folder: str,
    role: str | None,
    following: bool,
    attempt: int | None,
    lines: int | None,
) -> None:
    """Print or follow the stdout and stderr of ranks.

    Select replicas and ranks as 2, 2/0 or 1,3-5. A single argument is read as RUN if such a run exists.
    """
    run, replica = runs.split_arguments(run, replica, runs_folder, logs.TARGET)
    paths = runs.find(run, runs_folder)
    target = logs.LogTarget.parse(replica, attempt)
    roles = runs.roles_of(paths)
    if role is not None:
        if replica is not None:
            raise UsageError("both --role and REPLICA select replicas", "remove one of them")
        target = logs.LogTarget(frozenset(replicas_of(roles, role)), attempt=attempt)
    out = sys.stdout.buffer
    if not following:
        logs.show(logs.find(paths, target), out, lines, roles)
        return
    lines = FOLLOWED_LINES if lines is None else lines
    has_ended = liveness.EndedCheck(paths, DesertedCheck(paths))
    logs.follow(paths, target, out, has_ended, lines=lines, notify=common.print_message, roles=roles)
