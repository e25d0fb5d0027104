"""The phases that ranks report, such as saving a checkpoint.

Phase changes are batched into one event, because all replicas report them at once.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.ranges import from_ranges, to_ranges

TRAIN = "train"
CHECKPOINT = "checkpoint"
EVAL = "eval"
"""The phases of a rank that is training, saving or evaluating; see slurm_ft.train.runtime.progress."""

AFTER_TRAINING = "finished"
"""The phase of a rank whose training loop has returned. The script may continue for hours."""

RESTORE = "restore"
"""With the field `loads`, a rank is about to load a state from that source."""
RESUMED = ("healed", "resumed")
"""A rank has verified the state from `source`. With `resumed`, that source lacks a part of the state."""

NEW_TRAINING = "new"
"""A training starts that is certainly new, or continues an interrupted one."""
REPEATED_TRAINING = "repeat"
"""A training starts from the beginning, although an earlier attempt has run it or may have."""
TRAINING_STARTS = (NEW_TRAINING, REPEATED_TRAINING)

STEPLESS_PHASES = frozenset({CHECKPOINT, EVAL, RESTORE})
"""Phases without training steps, in which a replica gets a longer hang timeout."""

RankPhases = Mapping[tuple[int, int], str]
"""Maps (replica, rank) to the phase that it last reported."""


def is_announcement(report: Mapping[str, Any]) -> bool:
    """Returns whether a phase report only says what comes next. It is logged, but the rank stays in its phase."""
    return bool(report.get("loads")) or report.get("phase") in TRAINING_STARTS


def to_record(phases: RankPhases) -> dict[str, Any]:
    """Returns the data of a `phases` event."""
    groups: dict[tuple[int, str], list[int]] = {}
    for (replica, rank), phase in sorted(phases.items()):
        groups.setdefault((rank, phase), []).append(replica)
    return {"groups": [{"replicas": to_ranges(ids), "rank": rank, "phase": p} for (rank, p), ids in groups.items()]}


def from_record(event: Event) -> Iterator[tuple[int, int, str]]:
    """Yields (replica, rank, phase) for each entry of a `phases` event, skipping malformed groups."""
    for group in event.data.get("groups", ()):
        try:
            replicas = from_ranges(group["replicas"])
            rank = int(group["rank"])
            phase = str(group["phase"])
        except (KeyError, ValueError, TypeError, AttributeError):
            continue
        yield from ((replica, rank, phase) for replica in replicas)


def expand(event: Event, attempts: Mapping[int | None, Any]) -> Iterator[Event]:
    """Yields a `phase` event for each entry of a `phases` event."""
    for replica, rank, phase in from_record(event):
        data = {"attempt": attempts.get(replica), "rank": rank, "age": 0.0, "phase": phase}
        yield Event(event.t, Kind.PHASE, replica, data, event.epoch)
