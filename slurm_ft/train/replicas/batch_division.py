"""Divides the micro-batches of a global batch among the members of a quorum.

Micro-batches are numbered from 0 in each training step, and each number stands for one micro-batch in every rank of a
replica. The members gather each other's `MemberStatus.row`, and all of them derive the same shares from those.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import NamedTuple

MAX_REJECTIONS = 3
"""A step that is non-finite this often, on different replicas if possible, has bad data and gets no update."""


class Ability(enum.IntEnum):
    UNABLE = 0
    """Its script is at another step, or it is being healed: the row of such a member is all zeros."""
    LAST_RESORT = 1
    """It has computed a non-finite gradient in this step, so its node may be faulty."""
    ABLE = 2


class MemberStatus(NamedTuple):
    """Whether a member can compute, and the micro-batches that are in its gradient."""

    ability: Ability
    held: frozenset[int]

    def row(self, count: int) -> list[float]:
        """Returns this status as numbers: the ability, and a flag for each of the step's `count` micro-batches."""
        flags = [float(number in self.held) for number in range(count)]
        return [float(self.ability), *flags]

    @staticmethod
    def from_row(row: Sequence[float]) -> MemberStatus:
        ability, *flags = row
        held = frozenset(number for number, flag in enumerate(flags) if flag)
        return MemberStatus(Ability(int(ability)), held)


def assign(members: Sequence[MemberStatus], count: int) -> list[set[int]] | None:
    """Returns each member's share of `count` micro-batches, or None if nobody can compute.

    A member keeps what it holds, unless an earlier one holds some of it too: a part of a gradient cannot be taken back.
    The other micro-batches are spread evenly over the ablest members.
    """
    best = max(member.ability for member in members)
    if best == Ability.UNABLE:
        return None
    missing = set(range(count))
    shares = []
    for member in members:
        can_keep = member.held <= missing
        share = set(member.held) if can_keep else set()
        shares.append(share)
        missing -= share
    added = {index: 0 for index, member in enumerate(members) if member.ability == best}
    for number in sorted(missing):
        least_busy = min(added, key=lambda index: (added[index], len(shares[index])))
        shares[least_busy].add(number)
        added[least_busy] += 1
    return shares
