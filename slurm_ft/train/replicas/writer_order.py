"""Ranks the replicas as writers of a checkpoint, for both `ReplicatedOptimizer` and `titan`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

R = TypeVar("R")


def rank_writers(failed_writes: Mapping[R, float]) -> list[R]:
    """Returns the replicas by their number of failed writes, and among equals in the given order.

    So a replica with a broken mount stops being the writer, and all take turns if the storage is full. The counts must
    come from a committed sync step, so that all replicas reach the same order.
    """
    return sorted(failed_writes, key=failed_writes.__getitem__)
