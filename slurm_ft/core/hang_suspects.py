"""Names the ranks that a hang is probably due to: those that are behind the others, or in other code."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from slurm_ft.core.ranges import to_ranges

MAX_GROUPS = 3
"""The number of different places that are described, among the suspects and among the other ranks."""
MAX_RANGES = 8


class RankPosition(NamedTuple):
    """Where a rank of a hung attempt is.

    Attributes:
        step: The last training step that it has reported.
        code: What its main thread runs, or '' if it has written no stack.
        waits: Whether that is a collective or a backward pass, in which ranks wait for each other.
    """

    rank: int
    step: int | None
    code: str
    waits: bool
    host: str


class HangFinding(NamedTuple):
    """`suspects` is empty if no rank stands out."""

    suspects: list[int]
    what: str


def locate(positions: Sequence[RankPosition]) -> HangFinding | None:
    """Compares the positions of all ranks of a replica. Returns None if they say nothing."""
    steps = {position.step for position in positions} - {None}
    has_laggards = len(steps) > 1
    if not has_laggards and not any(position.code for position in positions):
        return None
    suspects = _suspects(positions, has_laggards)
    others = [position for position in positions if position not in suspects]
    descriptions = [
        _describe(group, has_laggards, len(positions), with_hosts=group is suspects)
        for group in (suspects, others)
        if group
    ]
    return HangFinding(sorted(position.rank for position in suspects), ", while ".join(descriptions))


def _suspects(positions: Sequence[RankPosition], has_laggards: bool) -> set[RankPosition]:
    """Each clue narrows the suspects down, unless it would leave none. A wrong suspect may cost a spare node."""
    highest = max(position.step or 0 for position in positions)
    largest = _groups(positions, by_step=False)[0]
    busy = {position for position in positions if not position.waits}
    behind = {position for position in positions if has_laggards and position.step not in (None, highest)}
    # On GPUs, ranks wait wherever they next read a tensor. Only their number shows that.
    minority = set(positions) - set(largest) if 2 * len(largest) > len(positions) else set()
    if busy and behind and busy.isdisjoint(behind):
        return set()
    suspects = set(positions)
    for clue in (busy, behind, minority):
        suspects = (suspects & clue) or suspects
    return suspects if len(suspects) < len(positions) else set()


def _groups(positions: Iterable[RankPosition], by_step: bool) -> list[list[RankPosition]]:
    """Returns the ranks that are in the same place, the most numerous first."""
    groups: dict[tuple[int | None, str], list[RankPosition]] = {}
    for position in sorted(positions, key=lambda position: position.rank):
        groups.setdefault((position.step if by_step else None, position.code), []).append(position)
    return sorted(groups.values(), key=len, reverse=True)


def _describe(positions: Iterable[RankPosition], with_steps: bool, total: int, with_hosts: bool) -> str:
    groups = _groups(positions, with_steps)
    parts = []
    for group in groups[:MAX_GROUPS]:
        first = group[0]
        step = f" at step {first.step}" if with_steps and first.step is not None else ""
        code = f" in {first.code}" if first.code else " without a stack"
        parts.append(f"{_subject(group, total, with_hosts)}{step}{code}")
    if len(groups) > MAX_GROUPS:
        rest = [position for group in groups[MAX_GROUPS:] for position in group]
        parts.append(f"{_subject(rest, total, with_hosts)} elsewhere")
    return ", and ".join(parts)


def _subject(group: Sequence[RankPosition], total: int, with_hosts: bool) -> str:
    hosts = sorted({position.host for position in group})
    where = f" on {','.join(hosts)}" if with_hosts and len(hosts) <= MAX_GROUPS else ""
    if len(group) == 1:
        return f"rank {group[0].rank}{where} is"
    if len(group) == total:
        return "all ranks are"
    ranks = to_ranges(sorted(position.rank for position in group))
    return f"ranks {ranks}{where} are" if ranks.count(",") < MAX_RANGES else f"{len(group)} ranks{where} are"
