"""What a run leaves behind: its final model, or else its newest checkpoint."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from slurm_ft.core.checkpoints import SHARED, Checkpoint
from slurm_ft.observe import text

MAX_LINES = 8


def lines(results: Mapping[int, Checkpoint]) -> list[str]:
    shown = []
    for owner, checkpoint in results.items():
        what = "final model" if checkpoint.final else "last checkpoint"
        whose = "" if owner == SHARED else f" of replica {owner}"
        path = checkpoint.model or checkpoint.path or "the program did not report a path"
        shown.append(text.clean(f"{what}{whose} (step {checkpoint.step}): {path}"))
    more = len(shown) - MAX_LINES
    return shown if more <= 0 else [*shown[:MAX_LINES], f"... and {more} more; see `slurm-ft report --json`"]


def to_json(results: Mapping[int, Checkpoint]) -> list[dict[str, Any]]:
    return [
        {"replica": None if owner == SHARED else owner, "step": c.step, "path": c.path, "model": c.model or None}
        for owner, c in results.items()
    ]
