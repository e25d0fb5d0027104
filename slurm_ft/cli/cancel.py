"""The `slurm-ft cancel` command."""

from __future__ import annotations

import click

from slurm_ft.cli import common
from slurm_ft.cli.stop import cancel_jobs
from slurm_ft.control import cancellation
from slurm_ft.control import commands as control
from slurm_ft.observe import runs
from slurm_ft.observe.jobs import array_warning, job_of, running_job
from slurm_ft.util import lookup


@common.command("cancel", examples=("slurm-ft cancel titan-4711", "slurm-ft cancel last --dry-run"))
@common.run_argument
@common.dry_run_option
def cancel_command(run: str | None, runs_folder: str, dry_run: bool) -> None:
    """Cancel a run now: scancel its Slurm job and any chained or joined jobs, or send SIGTERM to a local run.

    A local run gives its ranks `--save-within` (60 s) to save. To be sure of a checkpoint, use `slurm-ft stop`.
    The ID of a joined job, or of a task of a run with `--jobs`, names the whole run.
    To end only that job, use `slurm-ft leave`.
    """
    paths = runs.find(run, runs_folder)
    common.warn(array_warning(run, paths))
    status = control.await_settled(paths, control.Deadline(control.CANCEL_SETTLE_TIMEOUT))
    if status.ended is not None and not control.pending_job(paths, status):
        common.print_message(f"run {paths.root.name} has already ended with exit code {status.ended}")
        if lookup.exists(paths.mesh) and (job := running_job(paths, status)):  # it may have other meshes
            common.print_message(f"its job still holds the nodes; `scancel {job}` ends it")
        cancel_jobs(paths, cancellation.leftovers(paths, status), dry_run)
        return
    if status.never_ran:
        common.print_message(f"run {paths.root.name} never started, and job {job_of(paths, status)} has already ended")
        common.print_message("hint: a job from plain sbatch is unknown until it starts the run, so use `scancel`")
        return
    plan = cancellation.plan_cancel(paths, status)
    if dry_run:
        click.echo(str(plan))
        return
    common.print_message(f"run {paths.root.name}: {cancellation.cancel(paths, plan)}")
