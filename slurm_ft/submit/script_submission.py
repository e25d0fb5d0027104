"""Submits a user's sbatch script unchanged, passing extra settings as sbatch options and environment variables.

Options for sbatch go on its command line, where they override #SBATCH lines. Options for `slurm-ft run` travel in the
environment. Their precedence, from lowest to highest, is: `# SLURM_FT` lines, the script's own `slurm-ft run` command,
the `slurm-ft submit` command line.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from slurm_ft import env
from slurm_ft.core.spec import HostSpec
from slurm_ft.slurm import job_signals
from slurm_ft.slurm.client import SubmittedJob
from slurm_ft.slurm.sbatch import (
    rejection_error,
    rejection_reason,
    run_sbatch,
    submitted_job,
    warn_if_waiting,
)
from slurm_ft.submit.avoidance import exclude_options
from slurm_ft.submit.job_environ import variables_to_drop
from slurm_ft.submit.scripts import run_line
from slurm_ft.submit.scripts.script import Script, options_with
from slurm_ft.submit.shared_array import limit_error

REJECTED_PREFIX = re.compile(r"^#(?=SLURM_FT\b)", re.MULTILINE)


def required_options(warning: int) -> tuple[str, ...]:
    """Returns the sbatch options that every slurm-ft job needs, with a signal `warning` seconds before the limit.

    A number of tasks is not among them: each of the script's own srun commands would inherit it.
    """
    return ("--no-kill", "--requeue", "--open-mode=append", f"--signal=B:USR2@{warning}")


def missing_options(script: Script, warning: int) -> list[str]:
    """Returns the required sbatch options that the script does not set itself."""
    specified = set(script.options)
    specified |= {"signal"} if run_line.shell_outlives_run(script.text) else set()
    missing = [option for option in required_options(warning) if option[2:].partition("=")[0] not in specified]
    return ["--ntasks-per-node=1", *missing] if _needs_task_count(script) else missing


def _needs_task_count(script: Script) -> bool:
    """Returns whether sbatch would refuse the script, because it requests GPUs per task without a number of tasks."""
    has_count = any(name.startswith("ntasks") or name == "gpus" for name in script.options)
    has_gpus_per_task = not script.options.keys().isdisjoint({"gpus-per-task", "tres-per-task"})
    return has_gpus_per_task and not has_count and script.options.get("nodes", "1").isdigit()


@dataclass(frozen=True)
class ScriptSubmission:
    """One sbatch call for a user's script.

    Attributes:
        script: The script to submit.
        options: sbatch options, which override the script's.
        arguments: The script's arguments.
        run_args: Extra arguments for the script's `slurm-ft run`.
        chain: The job's position in its chain, or 0 without a chain.
        warning: Seconds before the time limit at which the run's own timer warns it, if the job has no --signal.
        queue_folder: The pattern of the folder that represents the run until its job starts (queue_folder.py).
        first_job: The first job of the chain, in a later one.
        jobs: The number of jobs that share the run.
    """

    script: Script
    options: tuple[str, ...]
    arguments: tuple[str, ...]
    run_args: tuple[str, ...]
    chain: int = 0
    warning: int = 0
    queue_folder: str = ""
    first_job: str = ""
    jobs: int = 1

    def argv(self, *extra: str, path: Path | None = None) -> list[str]:
        return ["sbatch", "--parsable", *extra, *self.options, str(path or self.script.path), *self.arguments]

    @property
    def variables(self) -> dict[str, str]:
        optional = {env.CHAIN: self.chain, env.FIRST_JOB: self.first_job, env.QUEUE_FOLDER: self.queue_folder}
        given = {name: str(value) for name, value in optional.items() if value}
        timer_only = f"{job_signals.NO_SIGNAL}@{self.warning}" if self.warning else ""
        signal = {env.SIGNAL: options_with(self.script, self.options).get("signal", timer_only)}
        return {env.LINES: shlex.join(self.script.run_args), env.OPTIONS: shlex.join(self.run_args), **signal, **given}


def avoiding_bad_nodes(request: ScriptSubmission, host: HostSpec) -> ScriptSubmission:
    """Adds an --exclude for the nodes with a bad record, if the settings in `host` ask for it."""

    def is_rejected(more: tuple[str, ...]) -> bool:
        trial = replace(request, options=request.options + more)
        with _submittable_path(request.script) as path:
            result = run_sbatch(trial.argv("--test-only", path=path), environ=_sbatch_environment(trial))
        return result.returncode != 0

    more = exclude_options(host, options_with(request.script, request.options), is_rejected)
    return replace(request, options=request.options + more)


def _sbatch_environment(request: ScriptSubmission) -> dict[str, str]:
    # Keep SBATCH_* variables, as plain sbatch would. Command-line options override them anyway.
    dropped = {name for name in variables_to_drop(os.environ, request.options) if not name.startswith("SBATCH_")}
    return {name: value for name, value in os.environ.items() if name not in dropped} | request.variables


def submit_script(request: ScriptSubmission) -> SubmittedJob:
    """Submits the script and returns its job. Raises UsageError, TryAgain or LaunchError if sbatch fails."""
    environ = _sbatch_environment(request)
    with _submittable_path(request.script) as path:
        preflight_error = rejection_reason(run_sbatch(request.argv("--test-only", path=path), environ=environ))
        result = run_sbatch(request.argv(path=path), environ=environ)
    reason = rejection_reason(result)
    if reason is not None:
        hint = f"see the #SBATCH lines of {request.script.path}; `sinfo` lists the available nodes"
        raise limit_error(reason, request.jobs) or rejection_error(reason, preflight_error, hint)
    warn_if_waiting(preflight_error, request.chain)
    return submitted_job(result.stdout, options_with(request.script, request.options).get("job-name", ""))


@contextlib.contextmanager
def _submittable_path(script: Script) -> Iterator[Path]:
    """Yields the script's path, or a temporary copy in which `#SLURM_FT`, which sbatch rejects, is `# SLURM_FT`."""
    content = script.path.read_bytes().decode(errors="surrogateescape")
    fixed = REJECTED_PREFIX.sub("# ", content)
    if fixed == content:
        yield script.path
        return
    with tempfile.NamedTemporaryFile(prefix="slurm-ft-", suffix=".sbatch") as file:
        file.write(fixed.encode(errors="surrogateescape"))
        file.flush()
        yield Path(file.name)
