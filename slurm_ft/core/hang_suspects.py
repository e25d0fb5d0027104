"""Names the ranks that a hang is probably due to: those that are behind the others, or in other code."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from slurm_ft.core.ranges import to_ranges

MAX_GROUPS = 3
"""The number of different places that are described, among the suspects and among the other ranks."""
MAX_RANGES = 8
"""Ranks that form more ranges than this are counted instead of listed."""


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
    """The suspected ranks, which are none if no rank stands out, and a sentence on where all ranks are."""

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
    descriptions = []
    if suspects:
        descriptions.append(_describe(suspects, len(positions), with_steps=has_laggards, with_hosts=True))
    if others:
        descriptions.append(_describe(others, len(positions), with_steps=has_laggards, with_hosts=False))
    return HangFinding(sorted(position.rank for position in suspects), ", while ".join(descriptions))


def _suspects(positions: Sequence[RankPosition], has_laggards: bool) -> set[RankPosition]:
    """Returns the ranks that stand out, or none if in doubt, because a wrong suspect may cost a spare node."""
    busy = {position for position in positions if not position.waits}
    behind = _behind(positions) if has_laggards else set()
    clues_conflict = bool(busy) and bool(behind) and busy.isdisjoint(behind)
    if clues_conflict:
        return set()

    suspects = set(positions)
    for clue in (busy, behind, _minority(positions)):
        if not suspects.isdisjoint(clue):  # each clue narrows the suspects down, unless it would leave none
            suspects &= clue
    if len(suspects) == len(positions):
        return set()
    return suspects


def _behind(positions: Sequence[RankPosition]) -> set[RankPosition]:
    highest = max(position.step or 0 for position in positions)
    return {position for position in positions if position.step not in (None, highest)}


def _minority(positions: Sequence[RankPosition]) -> set[RankPosition]:
    """Returns the ranks that run other code than the majority, if there is a majority.

    On GPUs, ranks wait wherever they next read a tensor. Only their number shows that.
    """
    largest = _groups(positions, by_step=False)[0]
    if 2 * len(largest) <= len(positions):
        return set()
    return set(positions) - set(largest)


def _groups(positions: Iterable[RankPosition], by_step: bool) -> list[list[RankPosition]]:
    """Returns the ranks that are in the same place, the most numerous first."""
    groups: dict[tuple[int | None, str], list[RankPosition]] = {}
    for position in sorted(positions, key=lambda position: position.rank):
        step = position.step if by_step else None
        groups.setdefault((step, position.code), []).append(position)
    return sorted(groups.values(), key=len, reverse=True)


def _describe(positions: Iterable[RankPosition], total: int, with_steps: bool, with_hosts: bool) -> str:
    """Describes where some of the `total` ranks are."""
    groups = _groups(positions, with_steps)
    parts = []
    for group in groups[:MAX_GROUPS]:
        first = group[0]
        part = _subject(group, total, with_hosts)
        if with_steps and first.step is not None:
            part += f" at step {first.step}"
        part += f" in {first.code}" if first.code else " without a stack"
        parts.append(part)
    if len(groups) > MAX_GROUPS:
        rest = [position for group in groups[MAX_GROUPS:] for position in group]
        parts.append(f"{_subject(rest, total, with_hosts)} elsewhere")
    return ", and ".join(parts)


def _subject(group: Sequence[RankPosition], total: int, with_hosts: bool) -> str:
    """Returns the start of a sentence about a group, such as `ranks 0-3 on n1 are`."""
    hosts = sorted({position.host for position in group})
    where = f" on {','.join(hosts)}" if with_hosts and len(hosts) <= MAX_GROUPS else ""
    if len(group) == 1:
        return f"rank {group[0].rank}{where} is"
    if len(group) == total:
        return "all ranks are"
    ranks = to_ranges(sorted(position.rank for position in group))
    if ranks.count(",") >= MAX_RANGES:
        return f"{len(group)} ranks{where} are"
    return f"ranks {ranks}{where} are"
