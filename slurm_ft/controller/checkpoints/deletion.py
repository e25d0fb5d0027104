"""Deletes the files of checkpoints. When in doubt, files stay. All of it blocks on I/O.

These are refused:

- a symbolic link, and a path that contains the run folder or another checkpoint that is kept;
- a directory with a file that changed before or after the checkpoint was written.

In a directory of `optimizer.save`, only `.metadata`, `.draft_*` and the `.distcp` shards are deleted, including the
shards of a killed writer, and then the directory if it is empty.
"""

from __future__ import annotations

import contextlib
import math
import os
import shutil
from collections.abc import Collection, Sequence
from pathlib import Path

from slurm_ft.core.checkpoints import Checkpoint
from slurm_ft.util import lookup
from slurm_ft.util.coherence import clock_offset, refreshed

CLOCK_SLACK = 1.0
"""Seconds by which a file's timestamp may lie outside the write of its checkpoint. Lustre has whole seconds."""
FORMAT_CLOCK_SLACK = 60.0
"""CLOCK_SLACK for files of a known format. They are recognized by name, so timestamps only detect that another run
reused the path."""
FILE_PATTERNS = {
    # Metadata first: a half-deleted one must not look complete, and a stale writer must not publish.
    "dcp": (".metadata", ".metadata.tmp", ".draft_????????-*", "__*.distcp"),
    "titan": ("rank-*.pt", "rank-*.tmp"),
}
"""The files that belong to a checkpoint of each known format, in the order of their deletion."""


def delete(checkpoints: Sequence[Checkpoint], needed: Collection[str], run: Path) -> dict[Checkpoint, str]:
    """Deletes the checkpoints that do not overlap a `needed` path. Returns the others, each with the reason."""
    if not checkpoints:
        return {}
    retained = {Path(os.path.realpath(path)) for path in needed}
    roots = {Path(os.path.realpath(path)) for path in (run, os.path.expanduser("~"))}
    protected = {parent for path in retained | roots for parent in (path, *path.parents)}
    refused = {}
    for checkpoint in checkpoints:
        try:
            paths = [Path(path) for path in checkpoint.files if os.path.lexists(refreshed(path))]
            why = _first_objection(paths, checkpoint, retained, protected)
            if why is not None:
                refused[checkpoint] = why
                continue
            for path in paths:
                _remove(path, checkpoint.format)
        except OSError as error:
            refused[checkpoint] = str(error)
    return refused


def _first_objection(
    paths: Sequence[Path], checkpoint: Checkpoint, retained: set[Path], protected: set[Path]
) -> str | None:
    for path in paths:
        if why := _objection(path, checkpoint, retained, protected):
            return why
    return None


def _objection(path: Path, checkpoint: Checkpoint, retained: set[Path], protected: set[Path]) -> str | None:
    """Returns why `path` must not be deleted, or None."""
    if lookup.is_symlink(path):
        return "it is a symbolic link"
    # Files of a known format are recognized by name, so such a checkpoint may be inside the directory of another one.
    is_inside_another = not checkpoint.format and not retained.isdisjoint(path.resolve().parents)
    if path.resolve() in protected or is_inside_another:
        return "it overlaps the run folder or a checkpoint that is kept"
    foreign = _foreign_file(path, checkpoint)
    if foreign is not None:
        return f"{foreign} was not written with this checkpoint"
    return None


def _foreign_file(path: Path, checkpoint: Checkpoint) -> Path | None:
    """Returns a file that would be deleted with `path`, although its timestamps show that it came at another time."""
    if checkpoint.format:
        files = _files_of_format(path, checkpoint.format)
        earliest = -math.inf
        latest = checkpoint.t + FORMAT_CLOCK_SLACK
    else:
        entries = (path, *lookup.glob(path, "**/*"))
        files = [entry for entry in entries if lookup.is_symlink(entry) or not lookup.is_dir(entry)]
        earliest = checkpoint.since - CLOCK_SLACK
        latest = checkpoint.t + CLOCK_SLACK

    def is_own(file: Path, offset: float = 0.0) -> bool:
        # The ctime shows a file that was moved here. But a hard link changes it too (run_folder/preserved.py).
        status = file.lstat()
        was_written_then = checkpoint.since - CLOCK_SLACK <= status.st_mtime - offset <= latest
        return was_written_then or earliest <= status.st_ctime - offset <= latest

    foreign = next((file for file in files if not is_own(file)), None)
    if foreign:  # measured only now, because some file systems refuse or ignore the measurement
        with contextlib.suppress(OSError):
            offset = clock_offset(path.parent)
            foreign = next((file for file in files if not is_own(file, offset)), None)
    return foreign


def _files_of_format(directory: Path, format: str) -> list[Path]:
    return [file for pattern in FILE_PATTERNS.get(format, ()) for file in lookup.glob(directory, pattern)]


def _remove(path: Path, format: str) -> None:
    if format:
        for file in _files_of_format(path, format):
            _remove(file, "")
        if not any(path.iterdir()):
            path.rmdir()
    elif lookup.is_dir(path):
        shutil.rmtree(path)
    else:
        path.unlink()
