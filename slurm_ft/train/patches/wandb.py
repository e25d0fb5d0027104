"""Makes wandb.init() resume an offline run after a restart.

Online, the W&B server knows the last step of a run and ignores repeated steps. Offline, each attempt writes its own
file, and the merged curve would run backward. The rank therefore reads the last step from its earlier files.
"""

from __future__ import annotations

import glob
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import wrap

RESUME_MODES = ("allow", "must", "auto")


@applying("offline_resume")
def patch_init(wandb: Any) -> None:
    """Makes wandb.init() skip the steps of earlier attempts, and give consecutive runs of a process distinct IDs."""
    started: set[str] = set()

    @wrap(wandb, "init")
    def init(original: Any, *args: Any, **kwargs: Any) -> Any:
        assigned = _assigned_run_id()
        with applying("offline_resume"):
            if kwargs.get("resume_from") or kwargs.get("fork_from"):
                if assigned:  # W&B rejects these arguments together with `resume`
                    settings = wandb.setup().settings
                    settings.run_id = settings.resume = None
            elif assigned in started and not kwargs.get("id") and wandb.run is None:
                kwargs["id"] = f"{assigned}-{len(started) + 1}"
        run = original(*args, **kwargs)
        with applying("offline_resume"):
            if run.id not in started:
                started.add(run.id)
                if run.offline and run.settings.resume in RESUME_MODES:
                    _skip_logged_steps(run)
        return run


def _assigned_run_id() -> str:
    """Returns the W&B run ID that slurm-ft assigned to this rank, or "" if the user chose one."""
    run_id = os.environ.get("WANDB_RUN_ID", "")
    return run_id if run_id.endswith(f"-{os.environ.get('SLURM_FT_REPLICA')}-{os.environ.get('RANK')}") else ""


def _skip_logged_steps(run: Any) -> None:
    name = glob.escape(run.id)
    files = Path(run.settings.wandb_dir).glob(f"*run-*-{name}/run-{name}.wandb")
    for file in sorted(files, key=lambda file: file.parent.name.removeprefix("offline-"), reverse=True):
        if file.parent != Path(run.settings.sync_dir) and (step := newest_step(file)) is not None:
            run.log({}, step=step + 1)
            return


def newest_step(file: Path) -> int | None:
    """Returns the last step with user metrics in a `.wandb` file, which may be truncated.

    Raises:
        RuntimeError: W&B cannot read the file, or is too old to have `wandb leet inspect`.
    """
    argv = [sys.executable, "-m", "wandb", "leet", "inspect", "--json", str(file)]
    environ = {**os.environ, "WANDB_MODE": "offline"}  # otherwise the command uploads telemetry
    step = None
    with subprocess.Popen(
        argv, env=environ, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    ) as process:
        for line in process.stdout or ():
            row = json.loads(line).get("history", {}).get("item", {}) if b'"history"' in line else {}
            if any(not key.startswith("_") for key in row):
                step = int(row["_step"])
    if process.returncode and step is None:
        raise RuntimeError(f"`wandb leet inspect --json {file}` exited with code {process.returncode}")
    return step
