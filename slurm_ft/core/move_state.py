"""The state of planned moves, which take a replica off some of its nodes without losing an update.

    MOVE_REQUESTED  the user asks for nodes to be replaced; drained and slow nodes need no request
    MOVE_PROBED     the methods that the replica's program supports
    MOVE_STARTED    the ranks are asked to secure their state and pause
    MOVE_PAUSED     they have; STEP_ENDING, HOST_REPLACED and STEP_LAUNCHED follow
    MOVE_ENDED      the replica trains on the spare nodes, or stays where it is

move_transitions.py applies these events, and move_decisions.py chooses the next action.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum


class Method(StrEnum):
    """How the training state gets to the new ranks, in order of preference. Ranks and events use the values."""

    PEERS = "peers"  # the replica leaves after a committed sync step, and heals
    CHECKPOINT = "checkpoint"
    JIT = "jit"  # the ranks write a just-in-time checkpoint when they are stopped
    SNAPSHOT = "snapshot"  # the keepers copy a snapshot to their neighbors
    RESTART = "restart"  # nothing is saved


@dataclass(frozen=True)
class Move:
    """The move in progress.

    Attributes:
        id: Also the ID of its checkpoint request.
        attempt: The attempt that runs on the old nodes.
        hosts: Maps each node that it vacates to the reason.
        saved_at: When its checkpoint was complete.
        paused_at: When the ranks were known to be paused with their state secured.
        step: The step at which they paused: a sync step for PEERS, otherwise a training step.
        error: Why the state could not be secured.
        stopped: The old ranks have been told to exit.
        spares: Maps each vacated node to its replacement.
    """

    id: str
    replica: int
    attempt: int
    hosts: Mapping[str, str]
    method: Method
    began: float
    saved_at: float | None = None
    paused_at: float | None = None
    step: int | None = None
    error: str = ""
    stopped: bool = False
    spares: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class FailedMoves:
    """How often moves off a node have failed, the last error, and when to try again."""

    count: int
    error: str
    retry_at: float


@dataclass(frozen=True)
class Moves:
    """The planned moves of a run.

    Attributes:
        requested: Maps each node that the user wants replaced to whether updates may be lost (`--force`).
        drained: Maps each node that Slurm drains to the administrator's reason.
        withheld: Idle nodes that are no spares until Slurm resumes them.
        methods: Maps a replica to an attempt and the methods that it supports.
    """

    current: Move | None = None
    requested: Mapping[str, bool] = field(default_factory=dict)
    drained: Mapping[str, str] = field(default_factory=dict)
    withheld: tuple[str, ...] = ()
    methods: Mapping[int, tuple[int, tuple[str, ...]]] = field(default_factory=dict)
    failed: Mapping[str, FailedMoves] = field(default_factory=dict)
