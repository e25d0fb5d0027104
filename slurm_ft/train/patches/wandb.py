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
from collections.abc import Callable
from pathlib import Path
from typing import Any

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import wrap
from slurm_ft.util import lookup

RESUME_MODES = ("allow", "must", "auto")
DESCRIBING = ("project", "name", "group", "job_type", "config")
"""The arguments of wandb.init() that tell one run from another."""


@applying("wandb_runs")
def patch_init(wandb: Any, assigned_id: Callable[[], str], claim: Callable[[Any], str]) -> None:
    """Makes wandb.init() skip the steps of earlier attempts. In place of `assigned_id()` it uses `claim(settings)`."""
    started: set[str] = set()

    @wrap("wandb_runs", wandb, "init")
    def init(original: Any, *args: Any, **kwargs: Any) -> Any:
        with applying("wandb_runs"):
            _choose_id(wandb, kwargs, assigned_id, claim)
        run = original(*args, **kwargs)
        with applying("wandb_runs"):
            if run.id not in started:
                started.add(run.id)
                if run.offline and run.settings.resume in RESUME_MODES:
                    _skip_logged_steps(run)
        return run


def _choose_id(wandb: Any, kwargs: dict[str, Any], assigned_id: Callable[[], str], claim: Callable[[Any], str]) -> None:
    """Adjusts a call of wandb.init() with these arguments, if slurm-ft has assigned an ID."""
    if not assigned_id():
        return
    if kwargs.get("resume_from") or kwargs.get("fork_from"):  # W&B rejects these arguments together with `resume`
        settings = wandb.setup().settings
        settings.run_id = settings.resume = None
    elif not _names_an_id(kwargs):
        kwargs["id"] = claim([kwargs.get(name) for name in DESCRIBING])


def _names_an_id(kwargs: dict[str, Any]) -> bool:
    if kwargs.get("id"):
        return True
    settings = kwargs.get("settings")
    if isinstance(settings, dict):
        return bool(settings.get("run_id"))
    return bool(getattr(settings, "run_id", None))


def _skip_logged_steps(run: Any) -> None:
    """Advances an offline run past the last step in the newest of its earlier files that has one."""
    name = glob.escape(run.id)
    files = lookup.glob(Path(run.settings.wandb_dir), f"*run-*-{name}/run-{name}.wandb")
    for file in sorted(files, key=lambda file: file.parent.name.removeprefix("offline-"), reverse=True):
        if file.parent == Path(run.settings.sync_dir):  # this attempt's own file
            continue
        step = newest_step(file)
        if step is not None:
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
            if b'"history"' not in line:
                continue
            row = json.loads(line).get("history", {}).get("item", {})
            if any(not key.startswith("_") for key in row):
                step = int(row["_step"])
    if process.returncode and step is None:
        raise RuntimeError(f"`wandb leet inspect --json {file}` exited with code {process.returncode}")
    return step
