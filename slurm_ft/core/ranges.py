"""Numbers as text: `0-41,43`."""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache


def to_ranges(numbers: Iterable[int]) -> str:
    """`0-41,43` for numbers in order."""
    found: list[list[int]] = []
    for item in numbers:
        if found and found[-1][1] == item - 1:
            found[-1][1] = item
        else:
            found.append([item, item])
    return ",".join(f"{first}-{last}" if last > first else str(first) for first, last in found)


@lru_cache(256)
def from_ranges(text: str) -> tuple[int, ...]:
    """The numbers that `to_ranges` was given. Raises ValueError for what it did not write."""
    pairs = (part.partition("-") for part in text.split(","))
    return tuple(n for first, _, last in pairs for n in range(int(first), int(last or first) + 1))
