"""Keeps a training's checkpoints in the directory of its first attempt, if the script makes up a new name in each.

Only the framework's settings change. Whatever else the script writes goes to the new name, as it would under torchrun.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping

from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.single_replica.journal import JournaledTraining
from slurm_ft.train.world.volatile import mask


def keep_first(training: JournaledTraining, directories: Mapping[str, str]) -> dict[str, str]:
    """Takes the script's directories by their role, and returns those that it must replace. A collective."""
    local = {role: os.path.abspath(path) for role, path in directories.items() if "://" not in path}
    outputs, patterns, replaced = collectives.replica().broadcast(lambda: _choose(training, local))
    with training.changing() as entry:
        entry.outputs = outputs
        entry.patterns = patterns
    training.add_places(next(iter(outputs.values()), ""))
    return {role: path for role, path in replaced.items() if role in local}


def _choose(training: JournaledTraining, directories: Mapping[str, str]) -> tuple[dict[str, str], ...]:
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
