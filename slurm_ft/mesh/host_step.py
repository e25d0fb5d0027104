"""What is known of a running mesh: its processes and hosts. Data only; who changes it is beside it.

process   STARTING ──> UP ──lost──> REPAIRING ──> UP
                                        ├──> LEFT     handled by the owner: calls get a SupervisionError
                                        ├──> FAILED   propagated: calls raise its MeshFailure
                                        └──> OUT      the mesh shrank: calls go to the others
host      the same; its processes follow it

A call is over when nobody is waited for; its answers are kept as they came, and made into values by whoever asks for
them (see `slurm_ft.mesh.values`).
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from slurm_ft.paths import RunPaths


@dataclass(frozen=True)
class HostStep:
    """What a launcher starts: one process on one host, so that each host can be replaced alone."""

    paths: RunPaths
    name: str
    hosts: tuple[str]
    log: Path
    argv: list[str]

    def agent_argv(self) -> list[str]:
        return self.argv


def mesh_file(paths: RunPaths) -> Path:
    """What the host processes must know. Not `run.json`: this is no folder of a run."""
    return paths.root / "mesh.json"


def worker_log(root: Path, index: int, incarnation: int) -> Path:
    """The log of one worker: what it printed."""
    return root / "logs" / f"{index}-{incarnation}.log"
