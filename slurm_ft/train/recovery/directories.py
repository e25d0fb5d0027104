"""Keeps a training in the directory of its first attempt, although the script makes up a new name in each.

The framework is pointed at the first directory. The script still holds the new name, and may write its results or look
for the model there. So the new name becomes a symbolic link to the first directory.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Mapping
from pathlib import Path

from slurm_ft.train.patches.registry import warn
from slurm_ft.train.recovery.jit.catalog import set_aside
from slurm_ft.train.recovery.journal import Training
from slurm_ft.train.runtime import collectives
from slurm_ft.train.runtime.volatile import mask

MAX_NEW_FILES = 1000
MAX_NEW_BYTES = 1 << 30
"""A directory with more is not one that the script has just created for its output, and stays where it is."""


def keep_first(training: Training, directories: Mapping[str, str]) -> dict[str, str]:
    """Takes the script's directories by their role, and returns those that it must replace. A collective."""
    local = {role: os.path.abspath(path) for role, path in directories.items() if "://" not in path}
    working_directory = os.getcwd()
    group = collectives.replica()
    kept, replaced = group.broadcast(lambda: _choose(training, local))
    training.note(outputs=kept)
    if replaced and os.getcwd() != working_directory:  # it was one of them, as with Hydra's `chdir`
        os.chdir(working_directory)
    return {role: kept[role] for role in replaced if role in local}


def _choose(training: Training, directories: Mapping[str, str]) -> tuple[dict[str, str], list[str]]:
    recorded = training.notes.get("outputs", {})
    kept = dict(directories)
    replaced = []
    for role, new in sorted(directories.items(), key=lambda item: len(item[1])):  # a parent's link may be enough
        first = recorded.get(role, new)
        is_users_choice = not training.has_started_in_this_submission and _generic(first) != _generic(new)
        if first == new or is_users_choice or not os.path.isdir(os.path.dirname(first)):
            continue
        kept[role] = first
        replaced.append(role)
        if os.path.realpath(new) != os.path.realpath(first):
            print(f"slurm-ft: this training continues in {first}, and not in {new}", file=sys.stderr)
            _link(Path(new), Path(first))
    return kept, replaced


def _generic(path: str) -> str:
    """A resubmitted job has another ID, which `mask` knows only for the current one."""
    return "".join(character for character in mask(path).replace("*", "0") if not character.isdigit())


def _link(new: Path, first: Path) -> None:
    try:
        first.mkdir(exist_ok=True)
        if new.is_symlink() or new in first.parents or not _is_fresh(new):
            raise OSError("it has other content")
        if new.exists():
            _merge(new, first)
        new.parent.mkdir(parents=True, exist_ok=True)
        new.symlink_to(first)
    except OSError as error:
        warn("output_link", f"cannot make {new} a link to {first} ({error}), so the training's files are in both")


def _is_fresh(directory: Path) -> bool:
    size = 0
    for count, path in enumerate(directory.rglob("*")):
        size += path.lstat().st_size
        if count >= MAX_NEW_FILES or size > MAX_NEW_BYTES:
            return False
    return True


def _merge(new: Path, first: Path) -> None:
    """Moves the files of `new` to `first`, and sets aside those that exist there. Open files stay usable."""
    moved = set_aside(new, first)
    for entry in list(moved.iterdir()):
        if not os.path.lexists(first / entry.name):
            entry.rename(first / entry.name)
    if Path.cwd() == moved.resolve():
        return
    with contextlib.suppress(OSError):
        moved.rmdir()
        moved.parent.rmdir()
