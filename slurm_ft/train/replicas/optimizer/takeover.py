"""Divides the slots of a global batch among the members of a quorum. A slot is one micro-batch in each rank."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

UNABLE, LAST_RESORT, ABLE = range(3)


class Member(NamedTuple):
    """A member's answer to the roll call: whether it can compute, and the slots that are in its gradient."""

    ability: int
    held: frozenset[int]


def assign(members: Sequence[Member], slots: int) -> list[set[int]] | None:
    """Returns the slots of each member, or None if nobody can compute.

    A member keeps what it holds, unless an earlier one holds some of it too. The other slots are spread evenly over the
    ablest members.
    """
    best = max(member.ability for member in members)
    if best == UNABLE:
        return None
    missing = set(range(slots))
    shares = []
    for member in members:
        shares.append(set(member.held) if member.held <= missing else set())
        missing -= shares[-1]
    added = {index: 0 for index, member in enumerate(members) if member.ability == best}
    for slot in sorted(missing):
        index = min(added, key=lambda index: (added[index], len(shares[index])))
        shares[index].add(slot)
        added[index] += 1
    return shares
