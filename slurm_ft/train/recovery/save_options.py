"""Reads the run's options for checkpoints, which the agent passes to its ranks."""

from __future__ import annotations

import json
import os
from typing import Any

from slurm_ft import env
from slurm_ft.core import save_interval


def _option(name: str) -> Any:
    return json.loads(os.environ.get(env.SAVES) or "{}").get(name)


def interval_steps(default: str = "") -> int | None:
    """Returns `--save-every` if it is a number of steps. The controller handles durations."""
    interval = save_interval.parse_interval(_option("every") or default)
    if interval is None or not interval.steps:
        return None
    return interval.steps


def has_keep_saves_option() -> bool:
    keep = _option("keep")
    return keep is not None and keep >= 0
