"""The run's seed, from which the seeds of all ranks derive (train/world/seeds.py)."""

from __future__ import annotations

from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import secrets
from slurm_ft.util.files import write_atomic


def create_seed(paths: RunPaths) -> None:
    """Draws the seed, unless an earlier job or the user has provided one."""
    if not read_seed(paths):
        write_atomic(paths.seed, f"{secrets.token_hex(16)}\n", sync=True)


def read_seed(paths: RunPaths) -> str:
    """Returns the seed, which may be any text, or '' if there is none."""
    try:
        return paths.seed.read_text(errors="replace").replace("\0", "").strip()
    except FileNotFoundError:
        return ""
