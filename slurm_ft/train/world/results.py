"""Tells whether a resubmission has other files than the submission before it.

If so, it must not pass the result of a run that has succeeded off as a new one. If not, the user has edited nothing.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from pathlib import Path

from slurm_ft import env
from slurm_ft.train.world.pins import MAX_COPY_BYTES, Pins, read_file, stamp_of

Files = dict[str, str | list[int]]
"""By path, the digest of a pinned file, or the stamp of a shell script."""


def describe_files(pinned: Path) -> Files:
    """Returns what the processes of a submission have read, apart from the run's own outputs. Raises OSError."""
    files: Files = {}
    folders = [*pinned.glob("*/reads"), *pinned.glob("*/copies")]
    for process in {folder.parent.name for folder in folders}:
        pins = Pins({env.PINNED: str(pinned), env.REPLICA: "", env.ATTEMPT: ""}, process)
        for path, read in pins.earlier_reads().items():
            if read.is_pinned and not pins.is_written(path):
                files[path] = _digest(pins.copy_path(path))
            elif process == "command" and read.stamp:
                files[path] = read.stamp
    return files


def changed_files(files: Mapping[str, str | list[int]]) -> list[str]:
    """Returns the paths of the files that no longer match the result of `describe_files`."""
    changed = []
    for path, before in files.items():
        now = _digest(path) if isinstance(before, str) else stamp_of(path)
        if now != before:
            changed.append(path)
    return sorted(changed)


def are_unchanged(pinned: Path) -> bool:
    """Returns whether a submission has pinned files, and all of them are known to be as they were."""
    try:
        files = describe_files(pinned)
        return bool(files) and not changed_files(files)
    except OSError:
        return False


def _digest(path: str) -> str:
    return hashlib.sha256(read_file(path, MAX_COPY_BYTES) or b"").hexdigest()[:16]
