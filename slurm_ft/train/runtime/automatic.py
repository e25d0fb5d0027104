"""Decides whether this process protects a training without being asked to. Needs only the standard library."""

from __future__ import annotations

import os

from slurm_ft.train.runtime import progress

replica_size = int(os.environ.get("WORLD_SIZE") or 1)
"""WORLD_SIZE as the agent set it. Lightning changes the variable when it starts processes of its own."""
script_keeps_state = False
"""Whether the script has called `keep`."""


def note_replica_size() -> None:
    """Reads WORLD_SIZE again, before the program runs. A zygote may have imported this module with another value."""
    global replica_size
    replica_size = int(os.environ.get("WORLD_SIZE", "1"))


def note_keep() -> None:
    global script_keeps_state
    script_keeps_state = True


def has_hooks() -> bool:
    """Returns False with --no-hooks. The script's own calls must then set up what they need."""
    return os.environ.get("SLURM_FT_HOOKS") != "0"


def enabled() -> bool:
    """Returns whether this process is a rank whose adapters are not turned off."""
    return os.environ.get("SLURM_FT_ADAPTERS") != "0" and progress.channel() is not None


def applies(world_size: int) -> bool:
    """Returns whether a training over this many processes is protected. They must be the ranks of the replica."""
    return world_size == replica_size and enabled()
