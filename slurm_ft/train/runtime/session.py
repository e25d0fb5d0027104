"""Tells the files of the current job from those that earlier jobs of the run have left."""

from __future__ import annotations

import json
from pathlib import Path

from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.coherence import read_shared


def session_id(run: Path) -> str:
    """Returns the ID of the run's current session, or "" if the run folder has none."""
    try:
        return str(json.loads(read_shared(RunPaths(run).session))["id"])
    except (OSError, ValueError, KeyError, TypeError):
        return ""
