"""Invariants of any torchft run, checked against its events.

Each check returns one message per violation.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from slurm_ft.core.events import Event, Kind
from slurm_ft.observe.incidents import HEAD, Incident


def commits(events: Iterable[Event]) -> list[Event]:
    return [event for event in events if event.kind is Kind.COMMIT and event.data.get("committed")]


def gaps(events: Iterable[Event]) -> list[str]:
    """Every step from the first to the last was committed by at least one replica."""
    steps = {int(event.data["step"]) for event in commits(events)}
    missing = sorted(set(range(min(steps), max(steps))) - steps) if steps else []
    return [f"no replica committed step {step}" for step in missing]


def doubles(events: Iterable[Event]) -> list[str]:
    """No replica committed a step twice, and no step was committed in two quorums (split brain)."""
    problems = []
    times: dict[tuple[int | None, int], int] = defaultdict(int)
    quorums: dict[int, set[object]] = defaultdict(set)
    for event in commits(events):
        step = int(event.data["step"])
        times[event.replica, step] += 1
        quorums[step].add(event.data.get("quorum_id"))
    for (replica, step), count in sorted(times.items(), key=str):
        if count > 1:
            problems.append(f"replica {replica} committed step {step} {count} times")
    for step, ids in sorted(quorums.items()):
        if len(ids) > 1:
            problems.append(f"step {step} was committed in {len(ids)} quorums: {sorted(map(str, ids))}")
    return problems


def unexplained(incidents: Sequence[Incident]) -> list[str]:
    """Every incident has a description, and was caused by an injected fault or by a failed recovery from one.

    The loss of the head counts as injected if a fault was injected on its node.
    """
    problems = []
    failed_again = set[int]()
    injected_hosts = {incident.host for incident in incidents if incident.injected}
    for incident in incidents:
        with_its_host = incident.replica == HEAD and incident.host in injected_hosts
        known = incident.injected or with_its_host or incident.replica in failed_again
        if not incident.what or not incident.cause or not known:
            label = f"replica {incident.replica}, attempt {incident.attempt}"
            problems.append(f"{label}: `{incident.what}` ({incident.cause}) has no known cause")
        (failed_again.add if incident.outcome == "failed again" else failed_again.discard)(incident.replica)
    return problems
