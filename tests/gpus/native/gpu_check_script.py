"""Runs scripts/dev/gpu_check, and parses its table."""

import os
import subprocess
import sys
from pathlib import Path

from tests.gpus.native import toolchain

SCRIPT = toolchain.ROOT / "scripts" / "dev" / "gpu_check"


def gpu_check(folder: Path, environ: dict[str, str], *arguments: str) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(
        [sys.executable, str(SCRIPT), "--mib", "1", *arguments],
        env={**os.environ, **environ},
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=4 * toolchain.LIMIT,  # up to 14 parts, several of which import torch
    )


def rows(text: str) -> dict[str, tuple[str, str]]:
    cells = [line.strip("| ").split(" | ") for line in text.splitlines() if line.startswith("| ")]
    return {cell[0]: (cell[1], cell[2]) for cell in cells if len(cell) == 3 and cell[0] not in ("part", "---")}
