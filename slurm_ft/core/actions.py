"""The actions that `decide` returns. controller/loop.py performs each one and records it as an event.

After that event, `decide` must not return the same action again, or the loop would never settle.
"""

from __future__ import annotations

from dataclasses import dataclass

from slurm_ft.core import move_decisions, saves
from slurm_ft.core.job_state import LeaveCause
from slurm_ft.core.reasons import Reason
from slurm_ft.core.state import State


@dataclass(frozen=True)
class LaunchStep:
    """Launch the replica's job step, with one agent on each node. A `free` launch costs no restart budget."""

    replica: int
    free: bool = False


@dataclass(frozen=True)
class TakeSpare:
    """Replace a bad node with a spare node. The replica has no job step at this point.

    `lender` is the parked replica that has the spare, if any. It gets the bad node in exchange.
    """

    replica: int
    bad: str
    spare: str
    trial: bool = False
    lender: int | None = None


@dataclass(frozen=True)
class GiveUpState:
    """Have the replica's next attempt set its state of training step `step` aside, and resume from an older one."""

    replica: int
    step: int
    why: str


@dataclass(frozen=True)
class DropAgent:
    """Stop waiting for an unreachable node to reconnect."""

    replica: int
    host: str


@dataclass(frozen=True)
class SaveAndStop:
    """End a run that cannot recover, after the remaining ranks have saved a checkpoint."""

    code: int
    why: str
    within: float
    reason_code: Reason = Reason.OTHER


@dataclass(frozen=True)
class LowerQuorum:
    """Let fewer than `min_replicas` form a quorum: ranks cannot save or finish while they wait for one."""


@dataclass(frozen=True)
class WaitForNode:
    """Park the replica: it waits for its missing node, because no spare node is left."""

    replica: int
    why: str


@dataclass(frozen=True)
class ContinueWithout:
    """Tell the user that the run continues without a parked replica, whose nodes will not return."""

    replica: int
    why: str


@dataclass(frozen=True)
class Delay:
    """Record when the backoff before the replica's next restart ends."""

    replica: int
    until: float
    why: str


@dataclass(frozen=True)
class StartRanks:
    """Make the replica's agents start its ranks. `level` is IN_PLACE for an in-place restart, otherwise ''."""

    replica: int
    attempt: int
    level: str
    free: bool = False


@dataclass(frozen=True)
class ClearRanks:
    """Make the replica's agents stop the remaining ranks of a failed attempt."""

    replica: int


@dataclass(frozen=True)
class EndStep:
    """Stop the replica's ranks (SIGTERM, then SIGKILL after `grace` seconds), its agents and its job step. The replica
    then enters the state `then`."""

    replica: int
    then: State
    why: str
    grace: float
    reason_code: Reason = Reason.OTHER


@dataclass(frozen=True)
class EndSave:
    """Close a checkpoint request and record its outcome."""

    id: str
    outcome: saves.SaveResult


@dataclass(frozen=True)
class RepeatSave:
    """Replace the open checkpoint request with a new one, which all running replicas answer again."""

    save: saves.PendingSave


@dataclass(frozen=True)
class EndRun:
    """End the run with this exit code."""

    code: int
    why: str
    reason_code: Reason = Reason.OTHER


@dataclass(frozen=True)
class PlaceReplica:
    """Give an absent replica these spare nodes of one job, in place of all that it has."""

    replica: int
    hosts: tuple[str, ...]


@dataclass(frozen=True)
class VacateReplica:
    """Take all nodes from a replica that has no job step, because their job leaves."""

    replica: int
    why: str


@dataclass(frozen=True)
class BeginLeave:
    """Make a joined job leave within so many seconds. `job` is its `JoinedJob.id`."""

    job: str
    cause: LeaveCause
    why: str
    within: float = 0.0
    is_signaled: bool = False


@dataclass(frozen=True)
class SaveForLeave:
    """Request a checkpoint of a state that may be lost with a job."""

    why: str
    within: float


@dataclass(frozen=True)
class EndJob:
    """Let a joined job end, whose replicas have left."""

    job: str


JobAction = PlaceReplica | VacateReplica | BeginLeave | SaveForLeave | EndJob
Action = (
    LaunchStep
    | TakeSpare
    | GiveUpState
    | WaitForNode
    | ContinueWithout
    | Delay
    | StartRanks
    | ClearRanks
    | EndStep
    | EndSave
    | RepeatSave
    | EndRun
    | DropAgent
    | SaveAndStop
    | LowerQuorum
    | move_decisions.Action
    | JobAction
)
Choice = tuple[Action | None, str]
"""The next action for a replica, or None if it waits, and its status message."""
