"""The `slurm-ft replace` command."""

from __future__ import annotations

import click

from slurm_ft.cli import common
from slurm_ft.control.replacement import Replacement
from slurm_ft.core.events import Kind
from slurm_ft.errors import UsageError
from slurm_ft.observe import moves, runs, text
from slurm_ft.slurm.hostlist import compress


@common.command("replace", examples=("slurm-ft replace titan-4711 gpu17", "slurm-ft replace 'gpu[17,20]' --no-wait"))
@common.run_argument
@click.argument("node", required=False, metavar="NODE")
@click.option("--force", is_flag=True, help="If the program cannot save, restart it from its last checkpoint.")
@click.option("--no-wait", is_flag=True, help="Return once the run has accepted the request.")
@common.dry_run_option
def replace_command(
    run: str | None, node: str | None, runs_folder: str, force: bool, no_wait: bool, dry_run: bool
) -> None:
    """Move a node's ranks to a spare node without losing an update.

    NODE is a node name or a hostlist. The ranks pause at a step boundary, and restart with the state of that step. The
    command waits until they train again, and prints each node with its replacement. If the state cannot be saved, it
    exits with code 1, and training continues where it is.
    """
    if node is None:
        run, node = None, run
    if node is None:
        raise UsageError("no node is given", "use `slurm-ft replace RUN NODE`; `slurm-ft status` lists the nodes")
    paths = runs.find(run, runs_folder)
    replacement = Replacement.of(paths, node)
    subject = f"the replacement of {compress(replacement.hosts)} in run {paths.root.name}"
    if dry_run:
        click.echo(f"would request {subject}")
        return
    events = replacement.request(force)
    next(events)
    common.print_message(f"requested {subject}; `slurm-ft explain` shows what it waits for")
    if (head := replacement.watch.ledger.run_info.get("head_host")) in replacement.hosts:
        common.print_message(f"the controller stays on {head}; another node takes over if it fails")
    if no_wait:
        return
    for event in events:
        if event.kind in (Kind.MOVE_STARTED, Kind.MOVE_ENDED):
            common.print_message(text.clean(moves.FORMATTERS[event.kind](event.data)))
    for host, spare in sorted(replacement.spares.items()):
        click.echo(f"{host} {spare}")
