"""Chooses the pairs of replicas to test, to find out which of them can communicate.

A pair that works starts a group. Each member then tests one other replica, so the group doubles in each round. A
replica is left out only if it fails with a partner that has already passed. An outage of the whole network that ends
during the search therefore counts against nobody.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence

Pair = tuple[int, int]
Search = Generator[list[Pair], list[Pair], list[int]]
"""Yields disjoint pairs to test at the same time, is sent those that work, and returns a group of replicas."""

MAX_PARTNERS = 3
"""Rounds in which to look for a first pair that works. A silent link makes each round last until its timeout."""


def largest_group(replicas: Sequence[int]) -> Search:
    """Finds the most replicas that can communicate. Returns [] if no pair works, or if two groups are equally large."""
    largest: list[int] = []
    is_tied = False
    rest = list(replicas)
    while len(rest) >= max(2, len(largest)):
        group = yield from _any_group(rest)
        if not group:
            break
        if len(group) >= len(largest):
            is_tied = len(group) == len(largest)
            largest = group
        rest = [replica for replica in rest if replica not in group]
    return [] if is_tied else sorted(largest)


def _any_group(replicas: Sequence[int]) -> Search:
    for pairs in _round_robin(replicas):
        if working := (yield pairs):
            break
    else:
        return []
    group = list(working[0])
    untested = [replica for replica in replicas if replica not in group]
    while untested:
        pairs = list(zip(group, untested, strict=False))
        untested = untested[len(pairs) :]
        working = yield pairs
        group += [newcomer for _, newcomer in working]
    return group


def _round_robin(replicas: Sequence[int]) -> Iterator[list[Pair]]:
    """Yields the first rounds of a tournament. With an odd number of replicas, another one sits out each time."""
    seats: list[int | None] = [*replicas, None] if len(replicas) % 2 else [*replicas]
    for _ in range(min(MAX_PARTNERS, len(seats) - 1)):
        opposite = zip(seats[: len(seats) // 2], reversed(seats), strict=False)
        yield [(first, second) for first, second in opposite if first is not None and second is not None]
        seats.insert(1, seats.pop())
