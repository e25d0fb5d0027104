"""Builds a real controller on a server without sockets."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from slurm_ft.controller.controller import Controller
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.launch.local.launcher import LocalLauncher
from slurm_ft.run_folder.paths import RunPaths


class FakeServer:
    """Records the types of the commands sent."""

    endpoint = "tcp://127.0.0.1:1"

    def __init__(self) -> None:
        self.sent: list[str] = []

    def send(self, peer: bytes, message: dict[str, Any]) -> None:
        self.sent.append(message["type"])


def make_controller(tmp_path: Path, server: FakeServer, cluster: str = "local") -> Controller:
    paths = RunPaths(tmp_path / "run")
    paths.create()
    spec = RunSpec("run", ReplicaSpec(("true",)), cluster=cluster)
    return Controller(paths, spec, LocalLauncher(), server, "session")  # type: ignore[arg-type]
