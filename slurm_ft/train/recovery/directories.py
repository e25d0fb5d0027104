"""Keeps a training in the directory of its first attempt, although the script makes up a new name in each.

The framework is pointed at the first directory. The script still holds the new name, and may write its results or look
for the model there. So the new name becomes a symbolic link to the first directory.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from slurm_ft.train.patches.registry import warn
from slurm_ft.train.recovery.catalog import set_aside
from slurm_ft.train.recovery.journal import Training
from slurm_ft.train.runtime import collectives
from slurm_ft.train.runtime.volatile import mask

MAX_CLOCK_SKEW = 5.0
MAX_NEW_FILES = 1000
MAX_NEW_BYTES = 1 << 30
"""A directory with more is not one that the script has just created for its output, and stays where it is."""


def keep_first(training: Training, directories: Mapping[str, str]) -> dict[str, str]:
    """Takes the script's directories by their role, and returns those that it must replace. A collective."""
    local = {role: os.path.abspath(path) for role, path in directories.items() if "://" not in path}
    working_directory = os.getcwd()
    notes = collectives.replica().broadcast(lambda: _choose(training, local))
    training.note(**notes)
    training.add_places(next(iter(notes["outputs"].values()), ""))
    if notes["links"] and os.getcwd() != working_directory:  # it was one of them, as with Hydra's `chdir`
        os.chdir(working_directory)
    return {role: notes["outputs"][role] for role in notes["links"] if role in local}


def _choose(training: Training, directories: Mapping[str, str]) -> dict[str, Any]:
    """Returns the training's notes: its directories, their patterns, and the new names that lead to them."""
    recorded = training.notes.get("outputs", {})
    # Masked now, because only this job knows its ID.
    patterns = {role: mask(path) for role, path in directories.items()}
    since = training.notes.get("outputs_since", time.time())
    outputs = dict(directories)
    links = {}
    for role, new in sorted(directories.items(), key=lambda item: len(item[1])):  # a parent's link may be enough
        first = recorded.get(role, new)
        _free_name(training, new, first, role in recorded, is_dated_root=role == patterns[role])
        is_generated = training.notes.get("patterns", {}).get(role) == patterns[role]
        is_users_choice = not training.has_started_in_this_submission and not is_generated
        if first == new or is_users_choice or not os.path.isdir(os.path.dirname(first)):
            continue
        outputs[role] = first
        links[role] = new
        if os.path.realpath(new) != os.path.realpath(first):
            print(f"slurm-ft: this training continues in {first}, and not in {new}", file=sys.stderr)
            _link(Path(new), Path(first), since)
    return {"outputs": outputs, "patterns": patterns, "links": links, "outputs_since": since}


def _free_name(training: Training, new: str, first: str, is_known: bool, is_dated_root: bool) -> None:
    """A restart passes through finished trainings in seconds, so the next one may make up the same name again.

    Stages, and the trainings below a `keep` script's dated directory, may share a directory on purpose.
    """
    owners = [other for other in training.others if new in other.notes.get("links", {}).values()]
    if not owners or not os.path.islink(new) or (is_known and os.path.realpath(new) == os.path.realpath(first)):
        return
    is_next_iteration = owners[-1].notes["identity"]["iteration"] != training.notes["identity"]["iteration"]
    if is_known or (is_next_iteration and not is_dated_root):
        os.unlink(new)
        os.mkdir(new)


def _link(new: Path, first: Path, since: float) -> None:
    try:
        first.mkdir(exist_ok=True)
        if new.is_symlink() or new in first.parents or not _is_fresh(new, since):
            raise OSError("it has other content")
        if new.exists():
            _merge(new, first)
        new.parent.mkdir(parents=True, exist_ok=True)
        new.symlink_to(first)
    except OSError as error:
        warn("output_link", f"cannot make {new} a link to {first} ({error}), so the training's files are in both")


def _is_fresh(directory: Path, since: float) -> bool:
    """Returns whether the directory has only a few files, all created after the training first began."""
    size = 0
    for count, path in enumerate(directory.rglob("*")):
        status = path.lstat()
        size += status.st_size
        if count >= MAX_NEW_FILES or size > MAX_NEW_BYTES or status.st_ctime < since - MAX_CLOCK_SKEW:
            return False
    return True


def _merge(new: Path, first: Path) -> None:
    """Moves the files of `new` to `first`, and sets aside those that exist there. Open files stay usable."""
    moved = set_aside(new, first)
    for entry in list(moved.iterdir()):
        if not os.path.lexists(first / entry.name):
            entry.rename(first / entry.name)
    if any(moved.iterdir()):
        print(f"slurm-ft: files that the restart has created again, such as its logs, are in {moved}", file=sys.stderr)
    if Path.cwd() == moved.resolve():
        return
    with contextlib.suppress(OSError):
        moved.rmdir()
        moved.parent.rmdir()
