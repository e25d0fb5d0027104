"""Decides on how many nodes the snapshots fit, before any rank allocates. It needs no torch.

Snapshots take at most half of a node's free memory. All ranks decide together what fits: four times the node's share of
the state, twice the share without copies on another node, or nothing.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from slurm_ft.keeper.protocol import Room
from slurm_ft.util.units import format_bytes

SLOTS = 2
"""A rank's buffers on each node that holds its snapshots: the last one that is safe, and the next."""


class MemoryRequest(NamedTuple):
    """The bytes of one rank's snapshot, and the memory of its node."""

    host: str
    size: int
    room: Room


class MemoryBudget(NamedTuple):
    """The number of nodes on which each snapshot fits.

    `shortage` says why there are fewer copies than the run would keep. 0 copies means no snapshots.
    """

    copies: int
    shortage: str = ""


def decide(requests: list[MemoryRequest]) -> MemoryBudget:
    """Returns the most copies that take at most half of the free memory of every machine."""
    shortage = ""
    for copies in range(min(request.room.copies for request in requests), 0, -1):
        problem = _shortage(requests, copies)
        if not problem:
            return MemoryBudget(copies, shortage)
        shortage = problem
    return MemoryBudget(0, shortage)


def _shortage(requests: list[MemoryRequest], copies: int) -> str:
    """Returns why this many copies do not fit, or "" if they do."""
    shares: Counter[str] = Counter()
    for request in requests:
        shares[request.host] += request.size
    incoming = (copies - 1) * max(shares.values())  # any node may become the neighbor of the largest
    machines: dict[str, dict[str, Room]] = {}
    for request in requests:
        machines.setdefault(request.room.machine, {})[request.host] = request.room
    for rooms in machines.values():
        of_other_trainings = sum(room.held - room.reusable for room in rooms.values())
        needed = of_other_trainings + sum(SLOTS * (shares[host] + incoming) for host in rooms)
        free = min(room.available for room in rooms.values()) + sum(room.held for room in rooms.values())
        if 2 * needed > free:
            limit = f"more than half of its free memory ({format_bytes(free)})"
            return f"they need {format_bytes(needed)} on {min(rooms)}, {limit}"
    return ""
