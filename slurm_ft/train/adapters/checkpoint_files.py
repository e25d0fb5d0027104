"""Recognizes framework checkpoints whose writer was killed."""

from __future__ import annotations

import json
import re
from pathlib import Path

from slurm_ft.train.notices import warn
from slurm_ft.train.recovery.catalog import set_aside
from slurm_ft.train.recovery.file_formats import is_truncated

TRAINER_STATE = "trainer_state.json"
"""Trainer writes this file last."""


def trainer_step(path: str | Path) -> int | None:
    """Returns the training step of a Trainer checkpoint, or None if it is missing or torn."""
    try:
        step = int(json.loads(Path(path, TRAINER_STATE).read_bytes())["global_step"])
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return None
    files = (file for file in Path(path).iterdir() if file.suffix in (".pt", ".pth", ".bin", ".safetensors"))
    return None if any(file.is_file() and is_truncated(file) for file in files) else step


def trainer_checkpoints(output_dir: str) -> list[Path]:
    """Returns the checkpoint directories, newest first."""
    folders = [
        f for f in Path(output_dir).glob("checkpoint-*") if re.fullmatch(r"checkpoint-\d+", f.name) and f.is_dir()
    ]
    return sorted(folders, key=lambda folder: int(folder.name.rpartition("-")[2]), reverse=True)


def is_lightning_checkpoint(path: str | Path) -> bool:
    """Returns whether a Lightning checkpoint exists and is complete. One in remote storage is taken on trust."""
    if "://" in str(path):
        return True
    if Path(path).is_dir():  # FSDP and DeepSpeed write these files last
        return any(Path(path, name).exists() for name in ("meta.pt", "latest"))
    return Path(path).exists() and not is_truncated(Path(path))


def set_torn_aside(path: Path) -> None:
    warn(f"torn:{path.name}", f"the checkpoint {path} is incomplete, and was moved to {set_aside(path)}")
