"""Runs a training on this machine, for `figures` and `learning`."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from slurm_ft.run_folder.paths import RunPaths

HERE = Path(__file__).resolve().parent
SLURM_FT = str(Path(sys.executable).with_name("slurm-ft"))


def train(
    folder: Path, name: str, program: list[str], replicas: int, disturb: Callable[[RunPaths], None], *options: str
) -> RunPaths:
    """Runs the program to completion, and calls `disturb` after submitting it with these further options."""
    paths = RunPaths(folder)
    submit = [SLURM_FT, "submit", "--cluster=local", f"--replicas={replicas}", f"--name={name}", f"--run-dir={folder}"]
    submit += ["--restarts-in-place=1000", *options]
    path = f"{HERE}:{os.environ.get('PYTHONPATH', '')}".rstrip(":")
    with open(folder.with_suffix(".log"), "w") as log:
        run = subprocess.Popen([*submit, "--", *program], stdin=subprocess.DEVNULL,
                               stdout=log, stderr=log, env={**os.environ, "PYTHONPATH": path})  # fmt: skip
        try:
            disturb(paths)
            code = run.wait()
        except BaseException:
            subprocess.run([SLURM_FT, "cancel", str(folder)], stdout=log, stderr=log)
            run.wait()
            raise
    if code:
        sys.exit(f"error: the run in {folder} ended with exit code {code}\nhint: see {folder.with_suffix('.log')}")
    return paths
