"""The placeholders in `--run-dir`, which are those of sbatch's `--output`."""

from __future__ import annotations

import re
from collections.abc import Mapping

from slurm_ft import env
from slurm_ft.errors import UsageError

PLACEHOLDER = re.compile(r"%[jAa]")
NO_TASK = "4294967294"
"""What Slurm substitutes for `%a` outside a job array."""
OWN_FOLDER_HINT = "to give each task its own run, put `%a` into --run-dir, as in `--run-dir runs/train-%a`"
ONE_FOLDER_HINT = "give a fixed --run-dir, or one with `%j`, which is the same in all jobs of the run"


def expand(pattern: str, job_id: str, environ: Mapping[str, str] | None = None) -> str:
    """Replaces `%j` by the job's ID, `%A` by that of its array, and `%a` by its index. `environ` is the job's."""
    if environ is None:
        environ = {}
    if first_job := environ.get(env.FIRST_JOB):
        pattern = for_chain(pattern, first_job)
    array = environ.get("SLURM_ARRAY_JOB_ID", job_id)
    task = environ.get("SLURM_ARRAY_TASK_ID", NO_TASK)
    values = {"%j": job_id, "%A": array, "%a": task}
    return PLACEHOLDER.sub(lambda placeholder: values[placeholder[0]], pattern)


def for_chain(pattern: str, first_job: str) -> str:
    """Returns the pattern for the later jobs of a chain, which use the folder of its first."""
    return re.sub(r"%[jA]", first_job, pattern)


def for_shared_run(pattern: str) -> str:
    """Returns the pattern that gives all tasks of an array one folder. Raises UsageError if it has `%a`."""
    check_one_folder(pattern)
    return pattern.replace("%j", "%A")


def check_one_folder(pattern: str) -> None:
    if "%a" in pattern:
        raise UsageError(f"the run folder {pattern} differs by task, but with --jobs they share it", ONE_FOLDER_HINT)


def is_fixed(pattern: str) -> bool:
    """Returns whether the folder is known before the job has an ID."""
    return PLACEHOLDER.search(pattern) is None


def differs_by_task(pattern: str) -> bool:
    return "%j" in pattern or "%a" in pattern
