"""The frameworks' checkpoints on disk: their directory, which of them can be resumed, and Trainer's rotation."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import sys
import zipfile
from collections.abc import Mapping
from pathlib import Path

from slurm_ft.train.notices import warn
from slurm_ft.train.recovery.file_formats import is_truncated
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.single_replica.journal import JournaledTraining
from slurm_ft.train.world.volatile import mask
from slurm_ft.util import kept_files, lookup
from slurm_ft.util.coherence import refreshed

TRAINER_STATE = "trainer_state.json"
"""Trainer writes this file last."""
OPTIMIZER_FILES = ("*optim*", "global_step*")
"""Such as optimizer.pt, FSDP's optimizer.bin and optimizer_0/, and DeepSpeed's directory."""
REQUESTED = "slurm-ft-requested.txt"
REQUESTED_TEXT = "slurm-ft keeps this checkpoint to resume from it. It takes no place in save_total_limit.\n"
WITHOUT_MASKS = "slurm_ft_without_masks"
"""The entry that marks a Lightning checkpoint from which a pruned model cannot be rebuilt."""


def trainer_step(path: str | Path) -> int | None:
    """Returns the training step of a Trainer checkpoint, or None if it is missing, torn or without the optimizer."""
    return written_step(path) if has_optimizer(path) else None


def has_optimizer(path: str | Path) -> bool:
    return any(any(lookup.glob(Path(path), pattern)) for pattern in OPTIMIZER_FILES)


def written_step(path: str | Path) -> int | None:
    """Like `trainer_step`, but accepts a checkpoint that has only the weights."""
    try:
        step = int(json.loads(refreshed(Path(path, TRAINER_STATE)).read_bytes())["global_step"])
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return None
    files = (file for file in Path(path).iterdir() if file.suffix in (".pt", ".pth", ".bin", ".safetensors"))
    return None if any(lookup.is_file(file) and is_truncated(file) for file in files) else step


def trainer_checkpoints(output_dir: str) -> list[Path]:
    """Returns the checkpoint directories, newest first."""
    folders = [
        f
        for f in lookup.glob(Path(output_dir), "checkpoint-*")
        if re.fullmatch(r"checkpoint-\d+", f.name) and lookup.is_dir(f)
    ]
    return sorted(folders, key=lambda folder: int(folder.name.rpartition("-")[2]), reverse=True)


def is_requested(folder: Path) -> bool:
    """Returns whether a Trainer checkpoint would not exist without slurm-ft."""
    return lookup.exists(folder / REQUESTED)


def set_requested(folder: Path, requested: bool) -> None:
    with contextlib.suppress(OSError):  # an unmarked checkpoint merely counts as the script's
        if requested:
            (folder / REQUESTED).write_text(REQUESTED_TEXT)
        else:
            (folder / REQUESTED).unlink()


def rotate(output_dir: str, limit: int, best: str | None, resume_point: str | None) -> None:
    """Keeps the checkpoints that Trainer's `save_total_limit` would keep without slurm-ft, and the resume point.

    Requested checkpoints get only the places that the script's own leave free.
    """
    folders = [folder.resolve() for folder in trainer_checkpoints(output_dir) if not lookup.is_symlink(folder)]
    folders.sort(key=lambda folder: folder.stat().st_mtime, reverse=True)  # an earlier run may have higher numbers
    requested = [folder for folder in folders if is_requested(folder)]
    scripts = [folder for folder in folders if folder not in requested]
    kept = set(scripts[:1])
    if best and Path(best).resolve() in folders:
        kept.add(Path(best).resolve())
    for folder in (*scripts, *requested):
        if folder in kept or len(kept) < limit:
            kept.add(folder)
        elif resume_point and folder == Path(resume_point).resolve():
            set_requested(folder, True)
        else:
            shutil.rmtree(folder, ignore_errors=True)


def is_lightning_checkpoint(path: str | Path) -> bool:
    """Returns whether training can resume from a Lightning checkpoint. One in remote storage is taken on trust."""
    if "://" in str(path):
        return True
    if not is_written(path):
        return False
    entries = _pickled_entries(Path(path))
    # A sharded optimizer has files of its own. Lightning saves the schedulers' entry if and only if it saves those.
    required = b"lr_schedulers" if lookup.is_dir(Path(path)) else b"optimizer_states"
    return entries is None or (required in entries and WITHOUT_MASKS.encode() not in entries)


def _pickled_entries(path: Path) -> bytes | None:
    """Returns a Lightning checkpoint without its tensors, and does not unpickle it. None stands for another format."""
    files = [*lookup.glob(path, "meta.pt"), *lookup.glob(path, "*/*model_states.pt")] if lookup.is_dir(path) else [path]
    with contextlib.suppress(zipfile.BadZipFile, IndexError), zipfile.ZipFile(files[0]) as archive:
        pickles = [name for name in archive.namelist() if name.endswith("/data.pkl")]
        return archive.read(pickles[0])
    return None


def is_written(path: str | Path) -> bool:
    """Returns whether a Lightning checkpoint exists and is not torn."""
    if lookup.is_dir(refreshed(Path(path))):  # FSDP and DeepSpeed write these files last
        return any(lookup.exists(refreshed(Path(path, name))) for name in ("meta.pt", "latest"))
    return lookup.exists(Path(path)) and not is_truncated(Path(path))


def set_torn_aside(path: Path) -> None:
    moved = kept_files.set_torn_aside(path)
    outcome = f", and was moved to {moved}" if moved else " again, and was deleted"
    warn(f"torn:{path.name}", f"the checkpoint {path} is incomplete{outcome}")


def warn_of_partial(path: str | Path, lacking: str) -> None:
    warn("partial_checkpoint", f"ignoring {path}, which the script asks for: it lacks {lacking}")


def keep_first_directories(training: JournaledTraining, directories: Mapping[str, str]) -> dict[str, str]:
    """Takes the script's directories by their role, and returns those that it must replace. A collective.

    The checkpoints stay in the directory of the first attempt, if the script makes up a new name in each. Only the
    framework's settings change. Whatever else the script writes goes to the new name, as it would under torchrun.
    """
    local = {role: os.path.abspath(path) for role, path in directories.items() if "://" not in path}
    outputs, patterns, replaced = collectives.replica().broadcast(lambda: _choose_directories(training, local))
    with training.changing() as entry:
        entry.outputs = outputs
        entry.patterns = patterns
    training.add_places(next(iter(outputs.values()), ""))
    return {role: path for role, path in replaced.items() if role in local}


def _choose_directories(training: JournaledTraining, directories: Mapping[str, str]) -> tuple[dict[str, str], ...]:
    """Returns the entry's outputs and patterns, and the first directories that replace new ones."""
    # Masked now, because only this job knows its ID.
    patterns = {role: mask(path) for role, path in directories.items()}
    replaced = {}
    for role, new in directories.items():
        first = training.entry.outputs.get(role, new)
        is_generated = training.entry.patterns.get(role) == patterns[role]
        is_users_choice = not training.is_restarted and not is_generated
        if first != new and not is_users_choice and os.path.isdir(first):
            print(f"slurm-ft: this training's checkpoints stay in {first}, and do not go to {new}", file=sys.stderr)
            replaced[role] = first
    return {**directories, **replaced}, patterns, replaced
