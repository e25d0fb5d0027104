"""Decides how a mesh recovers from a failed process or node.

These pure functions apply `slurm_ft.core.restart_levels` to meshes: restart the process in place, then restart the
node's job step, then use a spare node, and finally propagate the failure. A user's failure handler can choose the
action instead.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum

from slurm_ft.core import restart_levels
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import BY_STEP, FREE, IN_PLACE, SPARE

BACKOFF_WINDOW = 60.0
"""Earlier restarts of the same process or node within this many seconds increase the backoff."""


class Action(StrEnum):
    """The recovery that a failure handler can request. See `ProcessMesh.on_failure`."""

    RESTART = "restart"
    """Restart the process in place. For a failed node, restart its job step on the same node."""
    RESTART_HOST = "restart host"
    """Restart the node's job step, including all its processes."""
    REPLACE = "replace"
    """Move the node's processes to a spare node, keeping their coordinates. Ignored if there is no spare."""
    SHRINK = "shrink"
    """Continue without the failed replica.

    A mesh with one replica drops only the node, and a mesh with one node drops only the process.
    """
    PROPAGATE = "propagate"
    """Do not recover. Later calls that include the process raise the `MeshFailure`."""
    LEAVE = "leave"
    """Do not recover. Later calls return a `SupervisionError` for the process and values for the others."""


@dataclass(frozen=True)
class MeshLoss:
    """A failed process or node.

    Attributes:
        slot: The position of the node in the mesh.
        index: The index of the failed process, or None if the whole node failed.
        silent: Whether a heartbeat timeout revealed the failure, rather than an exit.
        launch: Whether the node failed before it came up.
        removed: Whether Slurm has removed the node from the job.
        gpu_error: Whether the process has reported a hardware fault of its GPU.
    """

    slot: int
    index: int | None = None
    silent: bool = False
    launch: bool = False
    removed: bool = False
    gpu_error: bool = False


@dataclass(frozen=True)
class RestartRecord:
    """A restart that began at monotonic time `t`. The other fields come from its `MeshLoss` and `Decision`."""

    t: float
    action: Action
    slot: int
    index: int | None = None
    outage_since: float | None = None
    trial: bool = False


@dataclass(frozen=True)
class Decision:
    """The recovery chosen for a failure.

    Attributes:
        action: The action to take.
        delay: Seconds of backoff before the action.
        why: The reason, for logs.
        outage_since: When the node became unreachable. If set, the restart does not count against the budget.
        trial: Whether a spare node is used only to test if the old node caused the failures.
    """

    action: Action
    delay: float
    why: str
    outage_since: float | None = None
    trial: bool = False

    def record(self, now: float, loss: MeshLoss) -> RestartRecord:
        return RestartRecord(now, self.action, loss.slot, loss.index, self.outage_since, self.trial)


RESTART_LEVELS = {Action.RESTART: IN_PLACE, Action.RESTART_HOST: BY_STEP, Action.REPLACE: SPARE}


def decide(
    now: float,
    loss: MeshLoss,
    restarts: Iterable[RestartRecord],
    policy: Policy,
    spares: int,
    progressed: float = math.inf,
) -> Decision:
    """Applies the restart policy to a failed process or node. Restarts since `progressed` never expire."""
    if decision := _decide_for_broken_node(loss, spares):
        return decision

    past = [restart for restart in restarts if restart.slot == loss.slot]
    outage_since = _outage_start(now, loss, past)
    facts = restart_levels.FailureFacts(
        _restart_history(loss, past),
        in_place=loss.index is not None,
        has_spare=spares > 0,
        bad_node=loss.silent,
        one_node=True,
        trial_since=_trial_start(past),
        outage=None if outage_since is None else now - outage_since,
        progressed=progressed,
    )
    remedy = restart_levels.choose(now, facts, policy)
    delay = _backoff(now, loss, past, policy)
    if remedy.level == IN_PLACE:
        return Decision(Action.RESTART, delay, f"restart in place, {remedy.cost}")
    if remedy.level == BY_STEP:
        why = f"restart the node's job step, {remedy.cost}"
        return Decision(Action.RESTART_HOST, delay, why, outage_since if remedy.free else None)
    if remedy.level == SPARE:
        why = "the node stopped sending heartbeats" if loss.silent else "the restart budget is exhausted"
        return Decision(Action.REPLACE, 0.0, f"{why}, and a spare node is available", trial=remedy.trial)
    why = "a spare did not help" if spares else "there is no spare"
    return Decision(Action.PROPAGATE, 0.0, f"the restart budget is exhausted, and {why}")


def _decide_for_broken_node(loss: MeshLoss, spares: int) -> Decision | None:
    """Returns the decision for a node that is known to be unusable, or None if the restart budgets decide."""
    if loss.removed and spares:
        return Decision(Action.REPLACE, 0.0, "Slurm has removed the node from the job, and a spare node is available")
    if loss.removed:
        return Decision(Action.PROPAGATE, 0.0, "Slurm has removed the node from the job, and there is no spare")
    if loss.gpu_error and spares:
        return Decision(Action.REPLACE, 0.0, "a GPU has a hardware fault, and a spare node is available")
    return None


def _outage_start(now: float, loss: MeshLoss, past: list[RestartRecord]) -> float | None:
    """Returns when the node's outage began, or None if it has none.

    An outage begins with a heartbeat timeout and lasts until a job step starts on that node.
    """
    if loss.launch:
        return past[-1].outage_since if past else None
    return now if loss.silent else None


def _restart_history(loss: MeshLoss, past: list[RestartRecord]) -> list[tuple[float, str]]:
    """Returns the time and the restart level of each restart of a node that concerns this loss."""
    history = []
    for restart in past:
        is_of_other_process = restart.action is Action.RESTART and restart.index != loss.index
        if not is_of_other_process:
            level = RESTART_LEVELS[restart.action] if restart.outage_since is None else FREE
            history.append((restart.t, level))
    return history


def _trial_start(past: list[RestartRecord]) -> float | None:
    """Returns when the slot last moved to a spare node, if that move was a trial."""
    for restart in reversed(past):
        if restart.action is Action.REPLACE:
            return restart.t if restart.trial else None
    return None


def decide_from_handler(
    handler_result: object, now: float, loss: MeshLoss, restarts: Iterable[RestartRecord], policy: Policy, spares: int
) -> Decision | None:
    """Converts a failure handler's return value to a decision. Returns None to defer to the next handler."""
    if not handler_result:
        return None
    if not isinstance(handler_result, Action):
        return Decision(Action.LEAVE, 0.0, "handled by a failure handler")
    if handler_result is Action.REPLACE and not spares:
        return None
    why = f"a failure handler chose: {handler_result}"
    if handler_result not in (Action.RESTART, Action.RESTART_HOST):
        return Decision(handler_result, 0.0, why)
    if loss.removed:
        return None
    action = Action.RESTART_HOST if loss.index is None else handler_result
    past = [restart for restart in restarts if restart.slot == loss.slot]
    return Decision(action, _backoff(now, loss, past, policy), why)


def _backoff(now: float, loss: MeshLoss, past: Iterable[RestartRecord], policy: Policy) -> float:
    """Returns the delay before a restart. It grows with the recent restarts of the process and of its whole node."""
    recent = [restart for restart in past if now - restart.t < BACKOFF_WINDOW and restart.index in (loss.index, None)]
    return policy.pause(1 + len(recent))
