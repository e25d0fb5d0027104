"""The `slurm-ft save` command."""

from __future__ import annotations

import time

import click

from slurm_ft.cli import common
from slurm_ft.control import commands as control
from slurm_ft.errors import RunFailed
from slurm_ft.observe import liveness, runs
from slurm_ft.observe.jobs import whole_run
from slurm_ft.observe.ledger import ledger_of
from slurm_ft.run_folder.event_log import Follower


@common.command("save", examples=("slurm-ft save", "slurm-ft save titan-4711 --no-wait"))
@common.run_argument
@click.option("--no-wait", is_flag=True, help="Return without waiting for the checkpoint.")
@common.dry_run_option
def save_command(run: str | None, runs_folder: str, no_wait: bool, dry_run: bool) -> None:
    """Request a checkpoint and wait until it is written.

    The program must be `titan`, use Trainer, Lightning, optimizer.steps or slurm_ft.train.on_save, or handle the run's
    --save-signal. Exits with code 1 if no complete checkpoint was saved. Anyone with write access to the run folder can
    also `touch save` there.
    """
    paths = runs.find(run, runs_folder)
    if dry_run:
        click.echo(f"touch {paths.save}")
        return
    now = time.time()
    status = whole_run(paths, runs.read(paths, now).status, ledger_of(paths))
    if status.queued and not status.queued.state.state.running:
        raise RunFailed(f"run {paths.root.name} is queued", "only an active run can save a checkpoint")
    if status.never_ran:
        raise RunFailed(f"run {paths.root.name} never started, and its job has ended", "submit it again")
    if status.ended is not None:
        raise RunFailed(
            f"run {paths.root.name} has ended, with exit code {status.ended}",
            "only an active run can save a checkpoint",
        )
    if status.started is not None and liveness.is_alive(paths, status, now) is False:
        raise RunFailed(f"run {paths.root.name} has no live controller", "only an active run can save a checkpoint")
    follower = Follower.from_now(paths.events)
    control.request_save(paths)
    common.print_message(f"requested a checkpoint of run {paths.root.name}")
    if no_wait:
        return
    ended = control.await_save(follower, liveness.AbandonedCheck(paths))
    if ended is None:
        raise RunFailed(f"run {paths.root.name} ended before the checkpoint was saved", "see `slurm-ft status`")
    if not ended.data.get("complete"):
        hint = "see slurm_ft.train.on_save in `slurm-ft docs checkpoints`"
        if status.roles:
            hint = "a Monarch program saves in job.report, with the function that it has passed to job.on_save"
        raise RunFailed(f"no complete checkpoint was saved: {ended.data.get('why', '')}", hint)
    click.echo(f"step {ended.data['step']}" + (f" {ended.data['path']}" if ended.data.get("path") else ""))
