"""Averages of at least one value, like those of the standard `statistics`.

slurm-ft does not import that module in the user's processes, because projects have their own statistics.py.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar

Number = TypeVar("Number", bound=float)


def mean(values: Iterable[float]) -> float:
    listed = list(values)
    return sum(listed) / len(listed)


def median(values: Iterable[float]) -> float:
    ordered = sorted(values)
    middle = len(ordered) // 2
    return ordered[middle] if len(ordered) % 2 else (ordered[middle - 1] + ordered[middle]) / 2


def median_low(values: Iterable[Number]) -> Number:
    ordered = sorted(values)
    return ordered[(len(ordered) - 1) // 2]
