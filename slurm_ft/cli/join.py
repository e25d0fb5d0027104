"""The `slurm-ft join` command."""

from __future__ import annotations

import os
from functools import partial
from pathlib import Path

import click

from slurm_ft import env
from slurm_ft.cli import common
from slurm_ft.errors import RunFolderError
from slurm_ft.observe import runs
from slurm_ft.run_folder.paths import RunPaths


@common.command("join", examples=("slurm-ft join runs/llama", "slurm-ft join 4711"))
@common.run_argument
@click.option("--nodes", type=click.IntRange(1), metavar="N", help="Nodes for a local run.  [default: one replica's]")
@click.option("--no-requeue", is_flag=True, help="Do not requeue this job after its time limit or a preemption.")
def join_command(run: str | None, runs_folder: str, nodes: int | None, no_requeue: bool) -> None:
    """Give the nodes of this job to a running training, for its absent replicas.

    Call it in an sbatch script or under salloc, with the run's Python environment. The replicas run the run's own
    command, heal from their peers, and leave after a commit when this job has to end. The job ends when the run does,
    or has no use for it.
    """
    # These load ZeroMQ and asyncio, which the help need not wait for.
    from slurm_ft.join import stay
    from slurm_ft.submit.batch_step import is_secondary_task
    from slurm_ft.submit.scripts.script import fetch_job_script, submit_variables

    if not run:
        raise click.UsageError("name the run to join")
    if is_secondary_task(os.environ):  # behind srun, the first task gives all nodes
        return
    if "SLURM_JOB_ID" in os.environ and env.LINES not in os.environ:
        os.environ.update(submit_variables(fetch_job_script(os.environ)))
    for name, value in common.current_settings().variables().items():
        os.environ.setdefault(name, value)
    stay.join(stay.JoinRequest(partial(_find, run, runs_folder), nodes, not no_requeue))


def _find(run: str, runs_folder: str) -> RunPaths:
    from slurm_ft.join import fit

    try:
        return runs.find(run, runs_folder)
    except (OSError, RunFolderError):
        for folder in (Path(run), Path(runs_folder, run)):  # a run in a closed folder looks like none
            fit.check_owner(RunPaths(folder))
        raise
