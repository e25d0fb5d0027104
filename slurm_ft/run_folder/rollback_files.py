"""The files of a rollback: the user's request, and the checkpoints that it returns to and abandons."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import NamedTuple

from slurm_ft.core.checkpoints import Checkpoint
from slurm_ft.core.rollback_state import Rollback
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import kept_files, lookup
from slurm_ft.util.coherence import refreshed
from slurm_ft.util.files import read_json, write_json


class Request(NamedTuple):
    """Without a `rollback`, it accepts the loss as it is. A request replaces one that has not taken effect."""

    id: str
    rollback: Rollback | None


def write_request(paths: RunPaths, request: Request) -> None:
    write_json(paths.rollback, {"id": request.id, "rollback": request.rollback and asdict(request.rollback)})


def read_request(paths: RunPaths) -> Request | None:
    """Raises OSError, and RunFolderError, KeyError or TypeError for a damaged file."""
    if not lookup.exists(refreshed(paths.rollback)):
        return None
    content = read_json(paths.rollback)
    return Request(content["id"], content["rollback"] and Rollback.of(content["rollback"]))


def delete_request(paths: RunPaths, id: str) -> None:
    """Deletes the request, unless another has replaced it."""
    request = read_request(paths)
    if request is not None and request.id == id:
        paths.rollback.unlink(missing_ok=True)


def stored(checkpoints: Sequence[Checkpoint]) -> list[Checkpoint]:
    """Returns those that retention has not deleted. The event log lists all."""
    return [checkpoint for checkpoint in checkpoints if _is_stored(checkpoint)]


def _is_stored(checkpoint: Checkpoint) -> bool:
    path = checkpoint.absolute_path or checkpoint.path
    witness = Path(path, ".metadata") if checkpoint.dcp else Path(path)  # the script's files may keep the directory
    return "://" in path or (bool(path) and lookup.exists(refreshed(witness)))


def _files_of(checkpoints: Iterable[Checkpoint]) -> set[Path]:
    """Without retention, a checkpoint lists no files. Only a known format then shows that its path is its own."""
    files: set[Path] = set()
    for checkpoint in checkpoints:
        own_path = (checkpoint.absolute_path or checkpoint.path,) if checkpoint.format else ()
        files.update(map(Path, checkpoint.files or own_path))
    return files


def abandon(checkpoints: Sequence[Checkpoint], step: int, name: str, run: Path) -> list[Path]:
    """Moves the files of the checkpoints after `step` aside. Returns the folders that have them. Raises OSError.

    A path stays if it contains the run folder or is part of an earlier checkpoint.
    """
    needed = _files_of(checkpoint for checkpoint in checkpoints if checkpoint.step <= step)
    protected = {parent for path in (*needed, run, Path(os.path.expanduser("~"))) for parent in (path, *path.parents)}
    later = _files_of(checkpoint for checkpoint in checkpoints if checkpoint.step > step)
    folders = set()
    for path in sorted(later - protected):
        kept_files.abandon(refreshed(path), name)
        folders.add(kept_files.abandoned_folder(path, name))
    return sorted(filter(lookup.exists, folders))
