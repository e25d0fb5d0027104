"""The job step that runs a mesh's host process, and the paths of its files."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from slurm_ft.run_folder.paths import RunPaths


@dataclass(frozen=True)
class HostStep:
    """A launch request for one process on one node. Separate job steps let each node be replaced independently."""

    paths: RunPaths
    name: str
    hosts: tuple[str]
    log: Path
    argv: list[str]

    def agent_argv(self) -> list[str]:
        return self.argv


def mesh_file(paths: RunPaths) -> Path:
    """Returns the path of the host processes' configuration.

    It is not named `run.json`, which would identify the directory as a run folder.
    """
    return paths.root / "mesh.json"


def worker_log(root: Path, index: int, incarnation: int) -> Path:
    """Returns the path of the file that captures a worker's output."""
    return root / "logs" / f"{index}-{incarnation}.log"
