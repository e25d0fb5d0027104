"""Tells whether a resubmission has other files or variables than the submission before it.

If so, it must not pass the result of a run that has succeeded off as a new one. If not, the user has edited nothing.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
from collections.abc import Mapping
from pathlib import Path

from slurm_ft import env
from slurm_ft.train.world import volatile
from slurm_ft.train.world.identity import digest
from slurm_ft.train.world.pins import MAX_COPY_BYTES, Pins, read_file, stamp_of
from slurm_ft.train.world.processes import LAUNCHER_VARIABLE
from slurm_ft.util import lookup, private

VARIABLES = "variables.json"
POSSIBLE_VARIABLE = re.compile(r"""(?:["']|\$\{?|env:)(\w{2,})""")
"""Matches `"LR"` in Python, `$LR` in a shell script, and `${oc.env:LR}` in a config."""

Files = dict[str, str | list[int]]
"""By path, the digest of a pinned file, or the stamp of a shell script."""


def describe_files(pinned: Path) -> Files:
    """Returns what the processes of a submission have read, apart from the run's own outputs. Raises OSError."""
    files: Files = {}
    folders = [*lookup.glob(pinned, "*/reads"), *lookup.glob(pinned, "*/copies")]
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
    """Returns whether a submission has pinned files, and they and the variables that they name are as they were."""
    try:
        files = describe_files(pinned)
        if not files or changed_files(files):
            return False
        return _changed_variables(pinned).isdisjoint(_possible_variables(files))
    except (OSError, ValueError):
        return False


def record_variables(pinned: Path) -> None:
    """Records digests of the environment of a submission's first job."""
    file = pinned / VARIABLES
    with contextlib.suppress(OSError):  # without the file, the next submission counts as edited
        if not lookup.exists(file):
            private.write(file, json.dumps(_describe_variables()))


def _describe_variables() -> dict[str, str]:
    """Leaves out what differs between any two jobs: the launcher's variables, dates and IDs."""
    own = (name for name in os.environ if not LAUNCHER_VARIABLE.fullmatch(name) and not name.startswith("SLURMD_"))
    return {name: digest(name, volatile.mask(os.environ[name]))[:8] for name in own}


def _changed_variables(pinned: Path) -> set[str]:
    before = json.loads((pinned / VARIABLES).read_text())
    return {name for name, _ in before.items() ^ _describe_variables().items()}


def _possible_variables(files: Files) -> set[str]:
    texts = ((read_file(path, MAX_COPY_BYTES) or b"").decode(errors="replace") for path in files)
    return {name for text in texts for name in POSSIBLE_VARIABLE.findall(text)}


def _digest(path: str) -> str:
    return hashlib.sha256(read_file(path, MAX_COPY_BYTES) or b"").hexdigest()[:16]
