"""Compares the flight records of a replica's ranks, and says which collective is stuck and who is missing from it.

The ranks of a process group number its collectives alike. On a GPU, a rank may have entered many that have not ended.
It *waits in* the oldest, and the others are only queued behind that one. No decision uses the verdict.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TypedDict

from slurm_ft.core.ranges import to_ranges

MAX_HOSTS = 3
MAX_RANGES = 8


class Collective(TypedDict):
    """An operation that a rank has entered."""

    backend: str
    group: str
    number: int | None  # None for a send or a receive
    operation: str
    inputs: str | None  # their size and type, if these must be the same in all ranks
    place: str | None  # the file and line of the call
    finished: bool
    seconds: float  # since the rank has entered it


class RankRecords(TypedDict):
    """The summary of a rank's flight records (train/runtime/flight_records.py)."""

    members: dict[str, list[int]]  # of each process group within the replica; empty for a group of all ranks
    collectives: list[Collective]  # oldest first, with the last one and the oldest unfinished one of each group


@dataclass(frozen=True)
class Evidence:
    """What is known of a replica's ranks.

    Attributes:
        hosts: The node of each rank.
        records: The records of the ranks that have answered.
        running: The ranks that have not exited.
        places: Where each rank is whose stack shows that it waits for other ranks.
        workers: For each rank that waits for its DataLoader, a description of the workers.
        stuck_after: The seconds after which an unfinished collective counts as stuck, and not as slow.
    """

    hosts: Sequence[str]
    records: Mapping[int, RankRecords]
    running: Collection[int]
    places: Mapping[int, str]
    workers: Mapping[int, str]
    stuck_after: float

    @cached_property
    def groups(self) -> dict[str, set[tuple[int, ...]]]:
        """The ranks of the process groups of each name, as far as they are within the replica.

        A rank may have destroyed its groups on its way out, but its peers still know them.
        """
        groups: dict[str, set[tuple[int, ...]]] = {}
        for records in self.records.values():
            for name, members in records["members"].items():
                if max(members, default=0) < len(self.hosts):
                    groups.setdefault(name, set()).add(tuple(members))
        return groups


@dataclass(frozen=True)
class _Wait:
    """A collective that some ranks wait in, and the other members of its group."""

    collective: Collective
    members: Sequence[int]
    waiting: list[int]
    entered: dict[int, Collective]  # those whose records of it differ if there is a mismatch
    missing: list[int]  # they have not entered it
    elsewhere: list[int]  # they have entered it only just now, or behind another stuck operation
    silent: list[int]  # they have given no records


def judge(evidence: Evidence) -> str | None:
    """Returns the verdict in one line, or None if the evidence shows nothing."""
    findings = [_judge_collectives(evidence), _judge_silence(evidence), _judge_workers(evidence)]
    return "; ".join(finding for finding in findings if finding) or None


def _judge_collectives(evidence: Evidence) -> str | None:
    """Describes the wait that explains the others."""
    waits = sorted(_find_waits(evidence), key=lambda wait: -len(wait.waiting))
    for wait in waits:
        if mismatch := _describe_mismatch(wait, evidence):
            return mismatch

    # A rank that waits in a collective is late because of that one. A rank that waits in none is the cause.
    for wait in waits:
        if idle := [rank for rank in wait.missing if _is_idle(rank, evidence)]:
            return _describe_missing(wait, idle, evidence)
    for wait in waits:
        if wait.silent:
            return f"{_count_waiting(wait)} in {_name_with_group(wait, evidence)}{_place(wait.collective)}"
    for wait in waits:
        if not wait.missing and not wait.elsewhere:
            stuck = f"{_name_with_group(wait, evidence)}{_place(wait.collective)} is stuck"
            entered = f"all its {len(wait.members)} ranks have entered it"
            return f"{stuck} although {entered}, which points to the network or a GPU"

    # The ranks wait for each other in different groups. The larger party is more likely to be right.
    for wait in waits:
        if wait.missing:
            return _describe_missing(wait, wait.missing, evidence)
    for wait in waits:
        for rank in wait.elsewhere:
            if other := _oldest_stuck(rank, evidence):
                subject = _subject([rank], evidence)
                order = f"{subject} entered {_name(other)}{_place(other)} before {_name(wait.collective)}"
                return f"{order}, which {_count_waiting(wait)} in{_place(wait.collective)}"
    return None


def _find_waits(evidence: Evidence) -> list[_Wait]:
    waits: list[_Wait] = []
    seen: set[int] = set()
    for rank in sorted(evidence.records):
        collective = None if rank in seen else _waits_in(rank, evidence)
        if collective is not None:
            members = _members(collective["group"], rank, evidence)
            waits.append(_examine(collective, members, evidence))
            seen.update(waits[-1].waiting)
    return waits


def _members(group: str, rank: int, evidence: Evidence) -> Sequence[int]:
    """Returns the ranks of one of a rank's groups, or none if that is no group within the replica."""
    for listed in sorted(evidence.groups.get(group, ())):
        members = listed or range(len(evidence.hosts))
        if rank in members:
            return members
    return []


def _is_idle(rank: int, evidence: Evidence) -> bool:
    """Returns whether a rank waits for no other. Only its stack shows a send or a receive of gloo."""
    return _blocked_by(rank, evidence) is None and rank not in evidence.places


def _is_stuck(collective: Collective, evidence: Evidence) -> bool:
    return not collective["finished"] and collective["seconds"] >= evidence.stuck_after


def _oldest_stuck(rank: int, evidence: Evidence) -> Collective | None:
    """Returns the rank's oldest stuck operation within the replica, which may be a send or a receive."""
    for collective in evidence.records[rank]["collectives"]:
        if _is_stuck(collective, evidence) and _members(collective["group"], rank, evidence):
            return collective
    return None


def _waits_in(rank: int, evidence: Evidence) -> Collective | None:
    """Returns the rank's oldest stuck collective within the replica. Sends and receives have no common number."""
    for collective in evidence.records[rank]["collectives"]:
        is_stuck_collective = collective["number"] is not None and _is_stuck(collective, evidence)
        if is_stuck_collective and _members(collective["group"], rank, evidence):
            return collective
    return None


def _blocked_by(rank: int, evidence: Evidence) -> Collective | None:
    """Like `_waits_in`, but also returns a send, a receive or an operation between replicas.

    These count only as the rank's last record, because an aborted operation stays unfinished forever.
    """
    if collective := _waits_in(rank, evidence):
        return collective
    collectives = evidence.records[rank]["collectives"]
    if collectives and _is_stuck(collectives[-1], evidence):
        return collectives[-1]
    return None


def _examine(collective: Collective, members: Sequence[int], evidence: Evidence) -> _Wait:
    """Sorts the members of a collective's group by how far they have come."""
    wait = _Wait(collective, members, waiting=[], entered={}, missing=[], elsewhere=[], silent=[])
    for rank in members:
        if rank not in evidence.records:
            wait.silent.append(rank)
            continue
        by_number = _of_same_group(collective, evidence.records[rank])
        number = collective["number"] or 0
        own = by_number.get(number)
        if own is None:  # the summary has only the last one that has finished
            has_finished = any(each["finished"] for later, each in by_number.items() if later > number)
        else:
            has_finished = own["finished"]
            wait.entered[rank] = own
        if max(by_number, default=0) < number:
            wait.missing.append(rank)
        elif not has_finished:
            if own is not None and own is _waits_in(rank, evidence):
                wait.waiting.append(rank)
            if own is None or own is not _oldest_stuck(rank, evidence):
                wait.elsewhere.append(rank)
    return wait


def _of_same_group(collective: Collective, records: RankRecords) -> dict[int, Collective]:
    """Returns a rank's collectives in the group of `collective`, by their numbers. Each backend counts its own."""
    by_number = {}
    for each in records["collectives"]:
        is_same_group = each["group"] == collective["group"] and each["backend"] == collective["backend"]
        if is_same_group and each["number"] is not None:
            by_number[each["number"]] = each
    return by_number


def _describe_mismatch(wait: _Wait, evidence: Evidence) -> str | None:
    """Compares the most common call of a collective with the least common one. Returns None if all are equal."""
    by_call: dict[tuple[str, str | None], list[int]] = {}
    for rank, collective in wait.entered.items():
        by_call.setdefault((collective["operation"], collective["inputs"]), []).append(rank)
    if len(by_call) < 2:
        return None
    parties = sorted(by_call.values(), key=len, reverse=True)
    odd = f"{_subject(parties[-1], evidence)} called {_call(wait.entered[parties[-1][0]])}"
    usual = f"{_subject(parties[0], evidence, with_hosts=False)} called {_call(wait.entered[parties[0][0]])}"
    return f"collective {wait.collective['number']} does not match: {odd}, but {usual}"


def _describe_missing(wait: _Wait, missing: Sequence[int], evidence: Evidence) -> str:
    text = f"{_subject(missing, evidence)} never entered {_name_with_group(wait, evidence)}"
    text += f", which {_count_waiting(wait)} in{_place(wait.collective)}"
    other = _blocked_by(missing[0], evidence)
    if other is None:
        place = evidence.places.get(missing[0])
        return f"{text}; rank {missing[0]} waits in {place}" if place else text
    is_same_group = other["group"] == wait.collective["group"]
    group = "" if is_same_group else " of another group"
    return f"{text}; rank {missing[0]} waits in {_name(other)}{group}{_place(other)}"


def _judge_silence(evidence: Evidence) -> str | None:
    """Names the ranks without an answer, unless the program makes no records anyway."""
    if not any(records["collectives"] for records in evidence.records.values()):
        return None
    silent = [rank for rank in range(len(evidence.hosts)) if rank not in evidence.records]
    findings = []
    if exited := [rank for rank in silent if rank not in evidence.running]:
        findings.append(f"{_subject(exited, evidence)} had exited")
    if running := [rank for rank in silent if rank in evidence.running]:
        findings.append(f"{_subject(running, evidence)} did not answer")
    return "; ".join(findings) or None


def _judge_workers(evidence: Evidence) -> str | None:
    """Describes the workers of the first rank that waits for them. The ranks' logs have the others'."""
    if not evidence.workers:
        return None
    first, *others = sorted(evidence.workers)
    text = f"{_subject([first], evidence)} waits for its DataLoader, {evidence.workers[first]}"
    if others:
        text += f"; the same wait holds up {_subject(others, evidence)}"
    return text


def _subject(ranks: Sequence[int], evidence: Evidence, with_hosts: bool = True) -> str:
    ranges = to_ranges(sorted(ranks))
    if len(ranks) == 1:
        subject = f"rank {ranges}"
    elif ranges.count(",") < MAX_RANGES:
        subject = f"ranks {ranges}"
    else:
        subject = f"{len(ranks)} ranks"
    hosts = sorted({evidence.hosts[rank] for rank in ranks})
    if with_hosts and len(hosts) <= MAX_HOSTS:
        subject += f" on {','.join(hosts)}"
    return subject


def _count_waiting(wait: _Wait) -> str:
    return f"rank {wait.waiting[0]} waits" if len(wait.waiting) == 1 else f"{len(wait.waiting)} ranks wait"


def _name(collective: Collective) -> str:
    if collective["number"] is None:
        return collective["operation"]
    return f"{collective['operation']} {collective['number']}"


def _name_with_group(wait: _Wait, evidence: Evidence) -> str:
    if len(wait.members) == len(evidence.hosts):
        return _name(wait.collective)
    return f"{_name(wait.collective)} of {_subject(wait.members, evidence, with_hosts=False)}"


def _call(collective: Collective) -> str:
    inputs = f" on {collective['inputs']}" if collective["inputs"] else ""
    return f"{collective['operation']}{inputs}{_place(collective)}"


def _place(collective: Collective) -> str:
    return f" ({collective['place']})" if collective["place"] else ""
