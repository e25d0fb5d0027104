"""Decides whether a replica has written a complete checkpoint.

Each rank reports its part of a checkpoint once, under the checkpoint's ID. The controller judges these parts for the
CHECKPOINT_ENDED event. A requested checkpoint has the ID of its request, which saves.py closes by the same parts.

Files can still be deleted or torn afterwards, so the reader of each format checks them again before a resume.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

UNREPORTED = "it did not report this checkpoint (every rank of the replica must call saved())"
"""The error of a rank that is no longer waited for."""


@dataclass(frozen=True)
class Part:
    """One rank's result. `wrote` is False if another rank or replica writes the checkpoint."""

    step: int
    wrote: bool = True
    path: str = ""
    error: str = ""

    @staticmethod
    def of(data: Mapping[str, Any]) -> Part:
        """Reads a rank's `checkpoint` packet, or the data of the SAVED event that repeats it."""
        return Part(
            step=int(data.get("step") or 0),
            wrote=data.get("wrote") is not False,
            path=str(data.get("path") or ""),
            error=str(data.get("error") or ""),
        )


class Completion(Enum):
    COMPLETE = auto()  # a run can resume from it
    LEFT_TO_OTHERS = auto()  # all ranks rely on another replica to write it
    UNFINISHED = auto()
    FAILED = auto()
    MIXED_STEPS = auto()


def judge(parts: Collection[Part], all_reported: bool = True) -> Completion:
    """Returns the state of a replica's checkpoint, given the parts that its ranks have reported."""
    if any(part.error for part in parts):
        return Completion.FAILED
    if len({part.step for part in parts}) > 1:
        return Completion.MIXED_STEPS
    if not parts or not all_reported:
        return Completion.UNFINISHED
    # One writer suffices: with a replicated model, rank 0 may write for all.
    return Completion.COMPLETE if any(part.wrote for part in parts) else Completion.LEFT_TO_OTHERS
