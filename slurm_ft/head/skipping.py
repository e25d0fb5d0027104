"""Decides whether a job has nothing to do, because the run that it would continue has ended.

An array task that finds the run finished by another task exits with code 0, unless a callback has paused the training.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from slurm_ft import env
from slurm_ft.errors import EXIT_DONE, SlurmFTError
from slurm_ft.head.requeue import FINISHED, is_requeued
from slurm_ft.head.session_ending import summarize_last_session
from slurm_ft.launch.base import Session
from slurm_ft.run_folder import job_record, outcome
from slurm_ft.run_folder.event_log import read
from slurm_ft.run_folder.naming import OWN_FOLDER_HINT
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup


class Skip(NamedTuple):
    """The job exits with the run's own `code`, so that `afterok` on it means that the training has finished."""

    code: int
    message: str


def skip_reason(paths: RunPaths, environ: Mapping[str, str]) -> Skip | None:
    """Returns why a later job of a chain, an array task or a requeued job must not start the program, or None."""
    is_later_link = environ.get(env.CHAIN, "") not in ("", "1")  # the first job of a chain may restart a finished run
    other_task = _other_task(paths, environ)
    is_automatic_restart = is_later_link or is_requeued(environ)
    if not is_automatic_restart and other_task is None:
        return None
    if not is_later_link and lookup.exists(paths.paused) and _is_last_run(paths, environ):
        return None
    code = outcome.exit_code(paths)
    if not isinstance(code, int):
        return None
    if other_task and code == EXIT_DONE:
        finished = f"task {other_task} has finished the run in {paths.root}, so this task does not start the program"
        return Skip(code, f"{finished}. Tasks that share a run folder are a chain; {OWN_FOLDER_HINT}")
    if code in FINISHED and is_automatic_restart:
        return Skip(code, f"the run in {paths.root} has ended already, with exit code {code}, so it is skipped")
    if is_later_link and summarize_last_session(read(paths.events), code).stopped:  # scancel had failed
        stopped = f"the run was stopped by the user, with exit code {code}"
        return Skip(code, f"{stopped}: the rest of its chain has nothing to do")
    return None


def _is_last_run(paths: RunPaths, environ: Mapping[str, str]) -> bool:
    """Returns False if the job's script has gone on to another run, and so has taken this one for finished."""
    stages = job_record.read_own(environ) if "SLURM_JOB_ID" in environ else []
    last = RunPaths(stages[-1].root) if stages else paths
    return last.root == paths.root and not lookup.exists(RunPaths(f"{last.root}.2").session)


def _other_task(paths: RunPaths, environ: Mapping[str, str]) -> str | None:
    """Returns the array task that has used the folder last, if this job is a task that would continue its run.

    A new array of several tasks is a new submission, which may train a finished run for more steps.
    """
    index = environ.get("SLURM_ARRAY_TASK_ID")
    if not index:
        return None
    try:
        previous = Session.read(paths).task
    except SlurmFTError:
        return None
    array, _, previous_index = previous.partition("_")
    if not previous or previous_index == index:
        return None
    has_several_tasks = environ.get("SLURM_ARRAY_TASK_MIN") != environ.get("SLURM_ARRAY_TASK_MAX")
    is_new_submission = has_several_tasks and array != environ.get("SLURM_ARRAY_JOB_ID")
    return None if is_new_submission else previous
