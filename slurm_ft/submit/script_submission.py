"""A user's own sbatch script, with `#SBATCH` lines and `# SLURM_FT` lines.

The mark is written with a blank: sbatch refuses a script in which a line begins with `#SLURM`, since it takes
that for a misspelt `#SBATCH`. `#SLURM_FT` is understood as well; then a copy with the blank is submitted.

The script is submitted as it is otherwise. What the command line says goes to sbatch as options, which win over lines;
what the `# SLURM_FT` lines and the command line say to `slurm-ft run` goes along in variables: the lines
stand below the options of the script's own `slurm-ft run`, the command line above them. A script that was
submitted with plain sbatch has no such variables: then `lines_of_job` asks Slurm for the script, once.

`remarks` and `check_launch` are what its owner is told before it is submitted, each with what to write.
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

import click

from slurm_ft import env
from slurm_ft.slurm import job_signals
from slurm_ft.slurm.client import SubmittedJob
from slurm_ft.submit import launch_line
from slurm_ft.submit.job_environ import variables_to_drop
from slurm_ft.submit.sbatch import (
    nodes_unavailable_warning,
    rejection_error,
    rejection_reason,
    run_sbatch,
    submitted_job,
)
from slurm_ft.submit.script import Script, options_with

REJECTED_PREFIX = re.compile(r"^#(?=SLURM_FT\b)", re.MULTILINE)
TASK_OPTIONS = frozenset({"ntasks", "ntasks-per-node", "ntasks-per-gpu", "ntasks-per-socket", "ntasks-per-core",
                   "ntasks-per-tres"})  # fmt: skip
"""Options that say how many tasks there are. Where a script has one of them, it has decided."""


def required_options(warning: int) -> tuple[str, ...]:
    """What a job of slurm-ft needs, one that is to be warned so many seconds before its time limit."""
    return ("--ntasks-per-node=1", "--no-kill", "--requeue", "--open-mode=append", f"--signal=B:USR2@{warning}")


def missing_options(script: Script, warning: int) -> list[str]:
    """What a job needs and the script says nothing about. It gets that."""
    says_tasks = TASK_OPTIONS & script.options.keys() or not script.options.get("nodes", "1").isdigit()
    decided = set(script.options) | ({"ntasks-per-node"} if says_tasks else set())
    decided |= {"signal"} if launch_line.shell_goes_on(script.text) else set()
    return [option for option in required_options(warning) if option[2:].partition("=")[0] not in decided]


@dataclass(frozen=True)
class Submission:
    """One sbatch call: options that win over the script's, arguments of the script, words for `slurm-ft run`.
    `chain` is the number of the job in its chain, 0 when it is in none. `warning`: without a --signal of the
    job's the run is warned by its own clock, so many seconds before the time limit."""

    script: Script
    options: tuple[str, ...]
    arguments: tuple[str, ...]
    words: tuple[str, ...]
    chain: int = 0
    warning: int = 0

    def argv(self, *extra: str, path: Path | None = None) -> list[str]:
        return ["sbatch", "--parsable", *extra, *self.options, str(path or self.script.path), *self.arguments]

    @property
    def variables(self) -> dict[str, str]:
        chain = {env.CHAIN: str(self.chain)} if self.chain else {}
        by_clock = f"{job_signals.NO_SIGNAL}@{self.warning}" if self.warning else ""
        signal = {env.SIGNAL: options_with(self.script, self.options).get("signal", by_clock)}
        return {env.LINES: shlex.join(self.script.run_args), env.OPTIONS: shlex.join(self.words), **signal, **chain}


def as_chain_link(request: Submission, number: int, run_dir: str, options: tuple[str, ...]) -> Submission:
    """The same call as a link of a chain. The first link makes the run folder, with its own id in the name; the
    next link goes on after a time limit, and not the same job."""
    words = ("--no-requeue", f"--run-dir={run_dir}") if number > 1 else ("--no-requeue",)
    return replace(request, words=request.words + words, options=request.options + options, chain=number)


def submit_script(request: Submission) -> SubmittedJob:
    """Submit the script; gives the job's id and its cluster. Raises UsageError, TryAgain or LaunchError with Slurm's
    words."""
    # sbatch's own variables count for a script as they do without us; what we give as an option stands above them.
    dropped = {name for name in variables_to_drop(os.environ, request.options) if not name.startswith("SBATCH_")}
    environ = {name: value for name, value in os.environ.items() if name not in dropped} | request.variables
    with _submittable_path(request.script) as path:
        doubt = rejection_reason(run_sbatch(request.argv("--test-only", path=path), environ=environ))
        done = run_sbatch(request.argv(path=path), environ=environ)
    if done.returncode:
        raise rejection_error(
            rejection_reason(done),
            doubt,
            f"see the #SBATCH lines of {request.script.path}; `sinfo` lists what there is",
        )
    if doubt and request.chain < 2:
        click.echo(f"warning: {nodes_unavailable_warning(doubt)}", err=True)
    return submitted_job(done.stdout, options_with(request.script, request.options).get("job-name", ""))


@contextlib.contextmanager
def _submittable_path(script: Script) -> Iterator[Path]:
    """The script, or a copy for as long as sbatch reads it, without a line that sbatch refuses."""
    content = script.path.read_bytes().decode(errors="surrogateescape")
    mended = REJECTED_PREFIX.sub("# ", content)
    if mended == content:
        yield script.path
        return
    with tempfile.NamedTemporaryFile(prefix="slurm-ft-", suffix=".sbatch") as file:
        file.write(mended.encode(errors="surrogateescape"))
        file.flush()
        yield Path(file.name)
