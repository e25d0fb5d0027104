"""The paths of a mesh's files."""

from __future__ import annotations

from pathlib import Path


def worker_log(root: Path, index: int, incarnation: int) -> Path:
    """Returns the path of the file that captures a worker's output."""
    return root / "logs" / f"{index}-{incarnation}.log"
