"""The IDs and series of checkpoints. Ranks import this module, and may run an older Python."""

from __future__ import annotations

import re

OWN_PREFIX = "own-"
"""Begins the ID of a checkpoint that the script writes without a request."""
BY_REPLICA = "-by-"
"""A request that replaces one with a stalled writer has that one's ID, then this, then the replica that is to write.
The ID is what the ranks and the replicas agree on."""


def named_writer(request: str) -> int | None:
    """Returns the replica that the ID of a request names, if any."""
    return int(request.rpartition(BY_REPLICA)[2]) if BY_REPLICA in request else None


def for_diverged(request: str, first: int, second: int) -> str:
    """Returns the ID of a request that two replicas with different weights answer, each with its own state."""
    return f"{request}-diverged-{first}-{second}"


def diverged_writers(request: str) -> tuple[int, ...]:
    """Returns the replicas of an ID from `for_diverged`, or none for any other ID."""
    match = re.search(r"-diverged-(\d+)-(\d+)", request)
    return tuple(map(int, match.groups())) if match else ()


def series_of(path: str) -> str:
    """Returns what the paths of successive checkpoints have in common: `step-20` follows `step-10`, but not `best`."""
    return re.sub(r"[0-9]+", "0", path)
