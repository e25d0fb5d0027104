"""Tells the user where a training will start, before its job has waited in the queue."""

from __future__ import annotations

import re
import shlex
import time
from pathlib import Path

import click

from slurm_ft.controller.earlier_jobs import Resume, check_same_training, recorded_checkpoints
from slurm_ft.controller.history import History
from slurm_ft.core.spec import RunSpec
from slurm_ft.observe import runs
from slurm_ft.run_folder.event_log import fold_cached, log_size
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup

MAX_EARLIER_RUNS = 20
"""How many earlier runs of the same name are read: a sweep may have thousands."""


def announce(spec: RunSpec, runs_folder: Path, run_dir: str | None) -> None:
    """Prints what a submission resumes and changes. Raises RunFolderError for the folder of an unrelated run."""
    if not run_dir:
        warn_if_name_reused(runs_folder, spec.name)
    elif log_size((paths := RunPaths(run_dir)).events):
        check_same_training(paths, spec)
        history, _ = fold_cached(History(), paths.events, paths.history)
        for note in Resume(paths, spec, history).notes:
            click.echo(note, err=True)


def warn_if_name_reused(runs_folder: Path, name: str) -> None:
    """Warns that a new run does not resume an earlier one of the same name that has made progress."""
    pattern = re.compile(rf"{re.escape(name)}-L?\d+")
    named = (folder for folder in runs.all_runs(runs_folder) if pattern.fullmatch(folder.name))
    earlier_runs = [RunPaths(folder) for folder in named if not lookup.is_symlink(folder)]
    for paths in earlier_runs[:MAX_EARLIER_RUNS]:
        checkpoints = recorded_checkpoints(paths)
        if step := checkpoints[0]["step"] if checkpoints else runs.read(paths, time.time()).status.step:
            click.echo(
                f"warning: this is a new run, from step 0 unless the program finds a checkpoint by itself. To resume "
                f"{paths.root.name} (step {step}) instead, use --run-dir {shlex.quote(str(paths.root))}",
                err=True,
            )
            return
