"""A state from which a training could resume. Each store offers its own, and resume.py chooses among them."""

from __future__ import annotations

from typing import NamedTuple

LIVE = "live"
SNAPSHOT = "snapshot"
JIT = "jit"
DISK = "disk"
NONE = "none"
NEIGHBOR = "neighbour"
"""The source that is reported for a snapshot from another node. Stored events use this spelling."""
SETTLED = "settled"
PENDING = "pending"
DESCRIPTIONS = {JIT: "the just-in-time checkpoint", SNAPSHOT: "the snapshot", LIVE: "live memory"}
DESCRIPTIONS[NEIGHBOR] = DESCRIPTIONS[SNAPSHOT]


class Candidate(NamedTuple):
    source: str
    step: int
    """The number of completed updates."""
    status: str = SETTLED
    """PENDING if the sync step that follows this training step is still to be run."""
    path: str = ""
    stage: int = 0
    """How many of the parts of the training step that follow its update had finished."""
    misfit: str = ""
    """Why this job cannot load it, if that is known in advance."""

    @property
    def name(self) -> str:
        """The name of a just-in-time checkpoint or snapshot, which is the same wherever its pieces are."""
        return self.path.rpartition("/")[2]


def describe(candidate: Candidate) -> str:
    """Returns what messages call a state."""
    if candidate.source == DISK:
        return candidate.path or f"the checkpoint of step {candidate.step}"
    return f"{DESCRIPTIONS[candidate.source]} of step {candidate.step}"
