"""What ranks do beside training, such as a checkpoint, told as one: all replicas of a run begin it together, each hour
for weeks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.ranges import from_ranges, to_ranges

RankPhases = Mapping[tuple[int, int], str]
"""The phase that each rank has said last, by its replica's number and its own."""


def to_record(said: RankPhases) -> dict[str, Any]:
    """The data of a `phases` event."""
    alike: dict[tuple[int, str], list[int]] = {}
    for (replica, rank), phase in sorted(said.items()):
        alike.setdefault((rank, phase), []).append(replica)
    return {"groups": [{"replicas": to_ranges(who), "rank": rank, "phase": p} for (rank, p), who in alike.items()]}


def from_record(event: Event) -> Iterator[tuple[int, int, str]]:
    """Each replica, rank and phase of a `phases` event. Groups that are damaged are left out."""
    for group in event.data.get("groups", ()):
        try:
            replicas, rank, phase = from_ranges(group["replicas"]), int(group["rank"]), str(group["phase"])
        except (KeyError, ValueError, TypeError, AttributeError):
            continue
        yield from ((replica, rank, phase) for replica in replicas)


def expand(event: Event, attempts: Mapping[int | None, Any]) -> Iterator[Event]:
    """An event for each of them, as if it had been told alone."""
    for replica, rank, phase in from_record(event):
        data = {"attempt": attempts.get(replica), "rank": rank, "age": 0.0, "phase": phase}
        yield Event(event.t, Kind.PHASE, replica, data, event.epoch)
