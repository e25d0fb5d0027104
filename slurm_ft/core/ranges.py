"""Converts between integers and range strings such as `0-41,43`."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache


def to_ranges(numbers: Iterable[int]) -> str:
    """Formats ascending integers as a string such as `0-41,43`."""
    ranges: list[list[int]] = []
    for item in numbers:
        if ranges and ranges[-1][1] == item - 1:
            ranges[-1][1] = item
        else:
            ranges.append([item, item])
    return ",".join(f"{first}-{last}" if last > first else str(first) for first, last in ranges)


@lru_cache(256)
def from_ranges(text: str) -> tuple[int, ...]:
    """Parses a string such as `0-41,43`. Raises ValueError if it is malformed."""
    numbers: list[int] = []
    for part in text.split(","):
        first, _, last = part.partition("-")
        numbers.extend(range(int(first), int(last or first) + 1))
    return tuple(numbers)
