"""The `slurm-ft stop` command."""

from __future__ import annotations

import time

import click

from slurm_ft.cli import common
from slurm_ft.control import commands as control
from slurm_ft.errors import RunFailed
from slurm_ft.observe import ledger, liveness, results, runs
from slurm_ft.observe.jobs import was_cancelled
from slurm_ft.observe.text import exit_meaning


@common.command("stop", examples=("slurm-ft stop", "slurm-ft stop titan-4711 --no-wait"))
@common.run_argument
@click.option("--no-wait", is_flag=True, help="Return without waiting for the run to end.")
@common.dry_run_option
def stop_command(run: str | None, runs_folder: str, no_wait: bool, dry_run: bool) -> None:
    """Stop a run gracefully: ranks save a checkpoint if they support it, then receive SIGTERM.

    Waits while the ranks make progress toward the checkpoint, and says whether it was saved. `slurm-ft cancel` ends the
    wait.

    Anyone with write access to the run folder can do the same with `touch stop` there.
    """
    paths = runs.find(run, runs_folder)
    if dry_run:
        click.echo(f"touch {paths.stop}")
        return
    status = control.await_settled(paths, control.Deadline(control.SETTLE_TIMEOUT))
    pending_job = control.pending_job(paths, status)
    if pending_job:
        control.stop(paths)
        common.print_message(
            f"run {paths.root.name} is pending as job {pending_job} and will stop when that job starts;"
            " `slurm-ft cancel` takes the job out of the queue"
        )
        return
    if status.ended is not None:
        common.print_message(f"run {paths.root.name} has already ended with exit code {status.ended}")
        return
    if status.started is not None and liveness.is_alive(paths, status, time.time()) is False:
        raise RunFailed(f"run {paths.root.name} has no live controller", "there is nothing to stop")
    control.stop(paths)
    common.print_message(f"requested a stop of run {paths.root.name}")
    if no_wait:
        return
    code = control.await_end(paths, liveness.AbandonedCheck(paths), on_held=common.print_message)
    if code is None and was_cancelled(paths, status):
        common.print_message(f"run {paths.root.name} was cancelled meanwhile")
        return
    if code is None:
        raise RunFailed(f"run {paths.root.name} lost its controller before it could stop", "see `slurm-ft status`")
    common.print_message(f"run {paths.root.name} has ended with exit code {code}: {exit_meaning(code)}")
    for line in results.stop_lines(ledger.ledger_of(paths)):
        common.print_message(line)
