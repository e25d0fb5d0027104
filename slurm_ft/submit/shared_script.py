"""Checks a user's sbatch script that runs in each job of a shared run (`--jobs`), before the queue and in the job."""

from __future__ import annotations

import itertools
import re
from collections.abc import Sequence

from slurm_ft.errors import UsageError
from slurm_ft.run_folder.naming import ONE_FOLDER_HINT
from slurm_ft.submit.scripts import prologue, run_line, shell
from slurm_ft.submit.scripts.script import Script
from slurm_ft.submit.shared_array import common_log_warning
from slurm_ft.submit.shared_folder import ONE_RUN_HINT

PER_JOB_VARIABLE = re.compile(r"\$\{?(SLURM_JOB_?ID|SLURM_ARRAY_TASK_ID|RANDOM)\b")
RENDEZVOUS_OPTION = re.compile(r"rdzv|[-_]port\b")
FOLDER_OPTIONS = ("--run-dir", "--runs")


def check_script(script: Script) -> None:
    """Raises UsageError if the script's text shows that its jobs cannot share one run."""
    runs = run_line.run_commands(script.text)
    _check_only_run(script, runs)
    if len(runs) == 1:
        _check_one_folder(script, runs[0])
    if "-" in script.options.get("nodes", ""):
        raise UsageError(
            f"{script.path} has --nodes={script.options['nodes']}, but with --jobs all jobs have one size",
            "give one number of nodes",
        )


def _check_only_run(script: Script, runs: Sequence[shell.Command]) -> None:
    """Commands in branches may be alternatives, so only the job can judge them (shared_folder.py)."""
    has_several = len(runs) > 1 and not all(run.conditional for run in runs)
    if has_several:
        raise UsageError(
            f"{script.path} has {len(runs)} `slurm-ft run` commands, but a run with --jobs must be the only one: "
            "every job would repeat an earlier run, and only one job is left for a later run",
            ONE_RUN_HINT,
        )
    for run in runs:
        if run.in_loop:
            raise UsageError(
                f"{script.path}, line {run.line}: `slurm-ft run` is in a loop, but with --jobs it can start only once",
                "submit the script once for each training; slurm-ft repeats a failed one by itself",
            )


def _check_one_folder(script: Script, run: shell.Command) -> None:
    options = run.argv[: run.argv.index("--")] if "--" in run.argv else ()
    for previous, argument in itertools.pairwise(options):
        names_folder = previous in FOLDER_OPTIONS or argument.partition("=")[0] in FOLDER_OPTIONS
        variable = PER_JOB_VARIABLE.search(argument)
        if names_folder and variable:
            raise UsageError(
                f"{script.path}, line {run.line}: ${variable[1]} gives each job its own run folder, "
                "but with --jobs they share it",
                ONE_FOLDER_HINT,
            )


def sharing_warnings(script: Script, jobs: int) -> list[str]:
    """Returns warnings about what the script does once in each job."""
    warnings = [_prologue_warning(script, jobs), _arguments_warning(script), common_log_warning(script.options)]
    return list(filter(None, warnings))


def _arguments_warning(script: Script) -> str | None:
    """Returns a warning if the program's arguments differ by job. A launcher's rendezvous is replaced anyway."""
    line = run_line.first_run_line(script.text)
    if line is None:
        return None
    for previous, argument in itertools.pairwise(line.command.argv):
        variable = PER_JOB_VARIABLE.search(argument)
        option = argument.partition("=")[0] if argument.startswith("-") else previous
        if variable and not RENDEZVOUS_OPTION.search(option):
            return (
                f"{script.path}, line {line.command.line}: ${variable[1]} differs in each job, so the command changes "
                "whenever another job resumes the run: use $SLURM_ARRAY_JOB_ID"
            )
    return None


def _prologue_warning(script: Script, jobs: int) -> str | None:
    for command in shell.commands(script.text):
        if run_line.is_run(command):
            return None
        if prologue.may_change_files(command):
            return (
                f"{script.path}, line {command.line}: `{command.argv[0]}` and the other lines before `slurm-ft run` "
                f"execute in each of the {jobs} jobs, also at the same time and while the run trains, "
                "so they must not rewrite files that it reads"
            )
    return None
