"""Job arrays. Tasks with run folders of their own are separate runs, and tasks that share one are a chain.

With `--jobs`, they train one run together instead (shared_array.py).
"""

from __future__ import annotations

from collections.abc import Mapping

import click

from slurm_ft.errors import UsageError
from slurm_ft.run_folder import naming


def has_separate_runs(options: Mapping[str, str], run_dir: str) -> bool:
    """Returns whether a job with these sbatch options is an array whose tasks have run folders of their own."""
    return "array" in options and naming.differs_by_task(run_dir)


def check(options: Mapping[str, str], run_dir: str, chain: int) -> str | None:
    """Returns a warning if the tasks of an array share their folder. Raises UsageError if `--chain` would mix them."""
    if "array" not in options:
        return None
    if chain > 1 and "%j" in run_dir:
        raise UsageError(
            "with --chain, the later jobs of an array cannot find a run folder that is named after a job ID",
            "pass a folder such as `--run-dir runs/train-%A_%a`, or drop --chain: tasks are requeued at the time limit",
        )
    if naming.differs_by_task(run_dir):
        return None
    overlap = "" if options["array"].endswith("%1") else ". Without `%1` in --array, a task fails while another runs"
    return (
        f"the tasks of this array share the run folder {run_dir}, so they are a chain: each continues the training of "
        f"the one before{overlap}; {naming.OWN_FOLDER_HINT}"
    )


def show(name: str, job_id: str, run_dir: str) -> None:
    """Prints how to find the runs of an array. Each task is a separate run, so none is followed."""
    folders = naming.expand(
        run_dir, "<number of the job>", {"SLURM_ARRAY_JOB_ID": job_id, "SLURM_ARRAY_TASK_ID": "<N>"}
    )
    click.echo(f"submitted {name} as job {job_id}, an array: each of its tasks is a run of its own", err=True)
    click.echo(f"run folders: {folders}", err=True)
    click.echo(f"`slurm-ft list` shows those that have started, and `slurm-ft status {job_id}_N` task N", err=True)
