"""The `slurm-ft rollback` command."""

from __future__ import annotations

import re
import time

import click

from slurm_ft.cli import common
from slurm_ft.control import rollback as control
from slurm_ft.errors import UsageError
from slurm_ft.observe import liveness, runs
from slurm_ft.observe.rollbacks import describe_result
from slurm_ft.observe.watch import RunWatch
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup

EXAMPLES = ("slurm-ft rollback runs/llama --skip 200", "slurm-ft rollback runs/llama --to 4000 --skip 4180-4250")


@common.command("rollback", examples=EXAMPLES)
@common.run_argument
@click.option(
    "--to",
    "step",
    type=click.IntRange(min=0),
    metavar="STEP",
    help="The step of the checkpoint to go back to, or 0 for the start.  "
    "[default: the newest from before the loss has risen]",
)
@click.option(
    "--skip",
    default="0",
    metavar="N|FIRST-LAST",
    help="Make no update in N steps from where the trouble began, or in this range of steps, counted from 1.",
)
@click.option("--dismiss", is_flag=True, help="Accept a higher loss instead, and withdraw a rollback that is pending.")
@click.option("--no-wait", is_flag=True, help="Return without waiting for the rollback.")
@common.dry_run_option
def rollback_command(
    run: str | None, runs_folder: str, step: int | None, skip: str, dismiss: bool, no_wait: bool, dry_run: bool
) -> None:
    """Take a training back to an earlier checkpoint, and optionally skip data.

    The program must be `titan` or use optimizer.steps. A running job restarts all its replicas. A run that is not
    running goes back at its next start. The later checkpoints are moved to `abandoned-N` beside them.
    """
    skipped = _parse_skip(skip)
    if dismiss and (step is not None or skipped):
        raise UsageError("--dismiss makes no rollback", "remove --to and --skip, or --dismiss")
    paths = runs.find(run, runs_folder)
    watch = RunWatch(paths)
    watch.poll()
    if dismiss:
        _dismiss(paths, watch, dry_run)
        return
    request = control.plan(paths, watch.ledger, step, skipped)
    assert request.rollback is not None
    plan = f"run {paths.root.name} {request.rollback.description}"
    if dry_run:
        click.echo(f"would roll back {plan}")
        return
    control.send(paths, request)
    common.print_message(f"requested a rollback of {plan}")
    if _is_running(paths):
        if no_wait:
            return
        if done := control.await_rollback(paths, watch, request.id, liveness.AbandonedCheck(paths)):
            click.echo(describe_result(done.data))
            return
    common.print_message("it takes effect at the run's next start; until then, --dismiss withdraws it")


def _parse_skip(text: str) -> int | range:
    match = re.fullmatch(r"([0-9]+)(?:-([0-9]+))?", text)
    if match and match[2] is None:
        return int(text)
    if match and 0 < int(match[1]) <= int(match[2]):
        return range(int(match[1]), int(match[2]) + 1)
    raise UsageError(f"--skip is `{text}`", "give a number of steps, such as 200, or a range, such as 4180-4250")


def _dismiss(paths: RunPaths, watch: RunWatch, dry_run: bool) -> None:
    state = watch.ledger.state
    if state.rollback is not None:
        raise UsageError("the rollback has begun, and cannot be withdrawn", "see `slurm-ft status`")
    if state.loss_rise is None and not lookup.exists(paths.rollback):
        raise UsageError("no rise of the loss is open, and no rollback is pending", "there is nothing to dismiss")
    if not dry_run:
        control.send(paths, control.dismissal())
    common.print_message(f"run {paths.root.name} {'would go' if dry_run else 'goes'} on without a rollback")


def _is_running(paths: RunPaths) -> bool:
    now = time.time()
    status = runs.read(paths, now).status
    return status.ended is None and liveness.is_alive(paths, status, now) is not False
