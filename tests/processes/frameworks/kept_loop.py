"""Reads the results of ../local/programs/kept_loop.py, and computes their reference under torchrun."""

import subprocess
import sys
from pathlib import Path

from tests.processes.local.running import environment

LOOP = str(Path(__file__).parents[1] / "local" / "programs" / "kept_loop.py")


def lines(folder, name):
    file = folder / name
    return file.read_text().splitlines() if file.exists() else []


def undisturbed(folder, wrapper, steps):
    """Returns the results of two ranks under torchrun."""
    folder = folder / "plain"
    folder.mkdir()
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    subprocess.run([*torchrun, LOOP, wrapper, str(steps)], cwd=folder, env=environment(), check=True, timeout=300)
    return results(folder)


def results(folder):
    return [lines(folder, f"result-{rank}") for rank in (0, 1)]
