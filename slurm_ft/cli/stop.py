"""The `slurm-ft stop` command."""

from __future__ import annotations

import time

import click

from slurm_ft.cli import common
from slurm_ft.control import cancellation
from slurm_ft.control import commands as control
from slurm_ft.errors import EXIT_TRY_AGAIN, RunFailed
from slurm_ft.observe import ledger, liveness, results, runs
from slurm_ft.observe.jobs import array_warning, job_of, other_jobs, was_cancelled
from slurm_ft.observe.status import RunStatus
from slurm_ft.observe.text import exit_meaning
from slurm_ft.run_folder.paths import RunPaths


@common.command("stop", examples=("slurm-ft stop", "slurm-ft stop titan-4711 --no-wait"))
@common.run_argument
@click.option("--no-wait", is_flag=True, help="Return without waiting for the run to end.")
@common.dry_run_option
def stop_command(run: str | None, runs_folder: str, no_wait: bool, dry_run: bool) -> None:
    """Stop a run gracefully: ranks save a checkpoint if they support it, then receive SIGTERM.

    Waits while the ranks make progress toward the checkpoint, and says whether it was saved. `slurm-ft cancel` ends the
    wait. The run's queued jobs have nothing to save, so they are cancelled. Joined jobs end with the run.

    Anyone with write access to the run folder can stop a running job with `touch stop` there.
    """
    paths = runs.find(run, runs_folder)
    common.warn(array_warning(run, paths))
    status = control.await_settled(paths, control.Deadline(0.0 if dry_run else control.SETTLE_TIMEOUT))
    if status.queued is not None and not status.queued.state.state.running:
        _cancel_queued(paths, status, dry_run)
        return
    if status.is_shared and status.queued is not None and not liveness.is_held(paths, time.time()):
        _cancel_queued(paths, status, dry_run)  # the task that is starting has nothing to save either
        return
    _cancel_other_jobs(paths, status, dry_run)
    if dry_run:
        click.echo(f"touch {paths.stop}")
        return
    jobs = control.jobs_to_stop(paths, status)
    if status.started is not None and (pending_job := control.pending_job(paths, status)):
        control.stop(paths, jobs)
        common.print_message(f"run {paths.root.name} will stop as soon as job {pending_job} starts it")
        return
    if status.ended is not None:
        common.print_message(f"run {paths.root.name} has already ended with exit code {status.ended}")
        return
    if status.never_ran:
        what = "was cancelled" if was_cancelled(paths, status) else "lost its job"
        common.print_message(f"run {paths.root.name} {what} before it started")
        return
    if status.started is not None and liveness.is_alive(paths, status, time.time()) is False:
        raise RunFailed(f"run {paths.root.name} has no live controller", "there is nothing to stop")
    control.stop(paths, jobs)
    common.print_message(f"requested a stop of run {paths.root.name}")
    if not no_wait:
        _await_end(paths, status)
        # A job may have requeued itself meanwhile. Those of a shared run do so once the head has ended.
        deadline = control.Deadline(control.SETTLE_TIMEOUT if status.is_shared else 0.0)
        cancel_jobs(paths, cancellation.leftovers(paths, control.await_settled(paths, deadline)), dry_run)


def _cancel_queued(paths: RunPaths, status: RunStatus, dry_run: bool) -> None:
    plan = cancellation.plan_cancel(paths, status)
    if dry_run:
        click.echo(plan)
    else:
        common.print_message(f"run {paths.root.name} was queued: {cancellation.cancel(paths, plan)}")


def _cancel_other_jobs(paths: RunPaths, status: RunStatus, dry_run: bool) -> None:
    """Cancels the run's jobs other than the current one, because they would start it again."""
    current = control.pending_job(paths, status) or job_of(paths, status)
    cancel_jobs(paths, cancellation.Cancellation(other_jobs(paths, status, current)), dry_run)
    cancel_jobs(paths, cancellation.leftovers(paths, status), dry_run)


def cancel_jobs(paths: RunPaths, plan: cancellation.Cancellation, dry_run: bool) -> None:
    """Cancels the jobs of `plan`, if it has any."""
    if not plan.jobs:
        return
    if dry_run:
        click.echo(plan)
    else:
        common.print_message(cancellation.cancel(paths, plan))


def _await_end(paths: RunPaths, status: RunStatus) -> None:
    """Waits until the run has stopped, and says how it ended and what it has saved."""
    code = control.await_end(paths, liveness.AbandonedCheck(paths), on_held=common.print_message)
    if code is None and was_cancelled(paths, status):
        common.print_message(f"run {paths.root.name} was cancelled meanwhile")
        return
    if code is None:
        raise RunFailed(f"run {paths.root.name} lost its controller before it could stop", "see `slurm-ft status`")
    meaning = "unfinished" if status.roles and code == EXIT_TRY_AGAIN else exit_meaning(code)
    common.print_message(f"run {paths.root.name} has ended with exit code {code}: {meaning}")
    for line in results.stop_lines(ledger.ledger_of(paths)):
        common.print_message(line)
