"""The paths of a mesh's files."""

from __future__ import annotations

from pathlib import Path

from slurm_ft.run_folder.paths import RunPaths


def mesh_file(paths: RunPaths) -> Path:
    """Returns the path of the host processes' configuration.

    It is not named `run.json`, which would identify the directory as a run folder.
    """
    return paths.root / "mesh.json"


def worker_log(root: Path, index: int, incarnation: int) -> Path:
    """Returns the path of the file that captures a worker's output."""
    return root / "logs" / f"{index}-{incarnation}.log"
