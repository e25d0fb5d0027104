"""The job that `--replenish` submits. The first head of a session stores it for all its controllers.

submit/own_job.py derives it from the head's job, and join/replacement.py runs in it. All calls here block.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
import re
import subprocess
import tempfile
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from slurm_ft import env
from slurm_ft.errors import LaunchError, SlurmFTError
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient, Unreachable
from slurm_ft.slurm.commands import TIMEOUT
from slurm_ft.slurm.hostlist import compress
from slurm_ft.slurm.sbatch import read_submission, rejection_reason
from slurm_ft.util import lookup, private


@dataclass(frozen=True)
class EarlierRun:
    """A run that the script has had before the one with `--replenish`. `words` identify its command."""

    program: str
    words: list[str]
    code: int


@dataclass(frozen=True)
class ReplacementJob:
    """Everything about the job except its size and the nodes that the run wants it to avoid.

    Attributes:
        script: The text of its script, in which sbatch finds no options.
        arguments: The script's arguments.
        options: sbatch's options by long name, with '' for flags.
        excluded: The nodes that the head's job excludes.
        environ: The variables that it inherits.
        directory: Where the head's job was submitted.
        earlier_runs: The runs that it must pass over.
    """

    script: str
    arguments: list[str]
    options: dict[str, str]
    excluded: list[str]
    environ: dict[str, str]
    directory: str
    earlier_runs: list[EarlierRun]

    @staticmethod
    def read(paths: RunPaths) -> ReplacementJob:
        """Raises LaunchError if the file is missing, or another user could have put a script into it."""
        try:
            with private.open_checked(paths.replacement_job) as file:
                fields = json.load(file)
            earlier_runs = [EarlierRun(**run) for run in fields.pop("earlier_runs")]
            return ReplacementJob(**fields, earlier_runs=earlier_runs)
        except (OSError, private.NotPrivate, ValueError, KeyError, TypeError) as error:
            raise LaunchError(f"`{paths.replacement_job}` cannot be read: {error}") from None

    def write(self, paths: RunPaths) -> None:
        paths.replacement_logs.mkdir(exist_ok=True)
        private.write(paths.replacement_job, json.dumps(dataclasses.asdict(self)))

    def submit(self, paths: RunPaths, nodes: int, avoided: Collection[str]) -> str:
        """Returns the job's ID. Raises LaunchError, after which the job may exist nevertheless."""
        return read_submission(self._sbatch(paths, nodes, avoided, "--parsable")).job_id

    def rehearse(self, paths: RunPaths, nodes: int) -> None:
        """Raises LaunchError if sbatch would not accept the job from this node."""
        self._sbatch(paths, nodes, (), "--test-only")

    def _sbatch(self, paths: RunPaths, nodes: int, avoided: Collection[str], mode: str) -> str:
        logs = str(paths.replacement_logs).replace("%", "%%")
        options = {**self.options, "job-name": job_name(paths), "nodes": str(nodes), "output": f"{logs}/%j.log"}
        if excluded := {*self.excluded, *avoided}:
            options["exclude"] = compress(sorted(excluded))
        words = [f"--{name}={value}" if value else f"--{name}" for name, value in options.items()]
        try:
            with tempfile.NamedTemporaryFile(prefix="slurm-ft-", suffix=".sbatch") as script:
                script.write(self.script.encode())
                script.flush()
                result = subprocess.run(
                    ["sbatch", mode, *words, script.name, *self.arguments],
                    env={**self.environ, env.REPLENISHED_RUN: str(paths.root)},
                    cwd=self.directory,
                    stdin=subprocess.DEVNULL,
                    capture_output=True,
                    text=True,
                    errors="replace",
                    timeout=TIMEOUT,
                )
        except subprocess.TimeoutExpired:
            raise LaunchError(f"sbatch timed out after {TIMEOUT:g} s") from None
        except OSError as error:
            raise LaunchError(f"sbatch could not be run: {error}") from None
        if reason := rejection_reason(result):
            raise LaunchError(reason)
        return result.stdout


def is_replacement(environ: Mapping[str, str]) -> bool:
    """Returns whether `--replenish` has submitted this job. One that its script submits inherits the variable too."""
    run = environ.get(env.REPLENISHED_RUN)
    return run is not None and environ.get("SLURM_JOB_NAME") == job_name(RunPaths(run))


def job_name(paths: RunPaths) -> str:
    """Returns the name by which a run finds its jobs, also one whose ID a controller has not lived to record."""
    return f"replenish-{hashlib.sha256(bytes(paths.root.resolve())).hexdigest()[:10]}"


def without_options(script: str) -> str:
    """Turns the lines that sbatch reads options from into comments. Its command line cannot undo most options."""
    return re.sub(r"^#(?=SBATCH|PBS|BSUB)", "##", script, flags=re.MULTILINE)


def cancel_leftovers(paths: RunPaths, client: SlurmClient) -> list[str]:
    """Cancels the jobs that earlier sessions have submitted, and returns their IDs. Needs the lease.

    A job that escapes this does no harm: it joins the run, or ends.
    """
    if not lookup.exists(paths.replacement_logs):
        return []
    cancelled = []
    with contextlib.suppress(SlurmFTError):
        jobs = client.jobs_named(job_name(paths))
        for job_id in () if isinstance(jobs, Unreachable) else jobs:
            if not isinstance(client.cancel(job_id), Unreachable):
                cancelled.append(job_id)
    return cancelled
