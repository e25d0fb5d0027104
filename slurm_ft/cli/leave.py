"""The `slurm-ft leave` command."""

from __future__ import annotations

import click

from slurm_ft.cli import common
from slurm_ft.control import commands as control
from slurm_ft.control import leaving
from slurm_ft.errors import RunFailed, RunFolderError, UsageError
from slurm_ft.observe import liveness, runs, text
from slurm_ft.observe.event_text import describe_end
from slurm_ft.observe.watch import RunWatch
from slurm_ft.run_folder.paths import RunPaths


@common.command("leave", examples=("slurm-ft leave 4712", "slurm-ft leave runs/llama 4712 --no-wait"))
@common.run_argument
@click.argument("job", required=False, metavar="JOB")
@click.option("--no-wait", is_flag=True, help="Return without waiting for the job to leave.")
@common.dry_run_option
def leave_command(run: str | None, job: str | None, runs_folder: str, no_wait: bool, dry_run: bool) -> None:
    """Make a joined job leave its run, and wait until it has.

    JOB is the ID of a job that has called `slurm-ft join`, or a task of a run with `--jobs`, such as 4712_1. Its
    replicas stop after their next commit, so no step is lost, and the job ends without being requeued. If too few
    replicas would stay, the run saves and ends too, or waits for its next task.
    """
    if job is None:
        run, job = None, run
    if job is None:
        raise UsageError("no job is given", "use `slurm-ft leave JOB`; `slurm-ft status` lists the joined jobs")
    paths = runs.find(run, runs_folder) if run else _run_of(job, runs_folder)
    watch = RunWatch(paths)
    joined = leaving.find_job(paths, watch, job)
    if dry_run:
        click.echo(f"touch {paths.leave_request(joined.id)}")
        return
    control.request_leave(paths, joined)
    common.print_message(f"asked job {job} to leave run {paths.root.name}")
    if no_wait:
        return

    left = leaving.await_leave(watch, joined, liveness.AbandonedCheck(paths))
    if left is not None and left.is_lost:
        raise RunFailed(f"job {job} was lost before it could leave", "see `slurm-ft explain`")
    if left is not None:
        common.print_message(f"job {job} has left")
    elif watch.ended is not None:
        end = describe_end(watch.ended, watch.ledger.end_reason)
        common.print_message(text.clean(f"job {job} ends with the run, which has ended with {end}"))
    else:
        raise RunFailed(f"run {paths.root.name} lost its controller before job {job} had left", "see `slurm-ft status`")


def _run_of(job: str, runs_folder: str) -> RunPaths:
    try:
        return runs.find(job, runs_folder)
    except RunFolderError as error:
        hint = f"name its run, as in `slurm-ft leave RUN {job}`. If the job is in the queue, use `scancel {job}`"
        raise UsageError(f"no run is known for job {job}", hint) from error
