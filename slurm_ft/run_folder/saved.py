"""Interprets `saved.json`, the list of a run's newest checkpoints."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from slurm_ft.util.files import relocated


def entries(content: Mapping[str, Any], folder: str | os.PathLike[str]) -> list[dict[str, Any]]:
    """Returns the entries, oldest first. Their paths follow a run folder that has been moved or copied to `folder`."""
    saves = [dict(save) for save in content["saves"]]
    old = content.get("folder", "")
    for save in saves:
        for key in save.keys() & {"path", "model"}:
            save[key] = relocated(save[key], old, folder)
        if parts := save.get("parts"):
            save["parts"] = {owner: [step, relocated(path, old, folder)] for owner, (step, path) in parts.items()}
    return saves
