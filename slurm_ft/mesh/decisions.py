"""What can go wrong between a client and the processes of its mesh, and what to do when one of them is lost.

    MeshError                     1
    ├── ActorError                the user's function raised over there; carries its traceback
    │   └── ResultError           it returned, but its result cannot be brought here
    ├── SupervisionError          the process, not the function, failed; carries a MeshFailure
    ├── MeshFailure               a failure that nobody repaired; handed to `on_failure`, raised on next use
    └── CallTimeout               a call was not answered in its time (also a TimeoutError)
    NotPicklable, PayloadTooLarge 2    what was asked cannot be sent (UsageErrors)

The split between ActorError and SupervisionError is Monarch's: the first is a bug to mend, the second a
process to replace.

What to do is decided by pure functions, time is an argument: `slurm_ft.core.restart_policy`, applied
to processes that are called and not run. Restart the process in place, start its host's step
again, take a spare host, else tell the caller. A handler of the user's may choose a rung itself.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum

from slurm_ft.core import restart_policy
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import BY_STEP, FREE, IN_PLACE, SPARE

STREAK = 60.0
"""Seconds within which repairs of the same thing count as one trouble, and are spaced out."""


class Action(StrEnum):
    """What a handler can answer, besides a truthy value (handled) and a falsy one (not handled)."""

    RESTART = "restart"
    """Start the process again in place; for a lost host, its step on the same host."""
    RESTART_HOST = "restart host"
    """End the host's step and start it again, with all its processes."""
    REPLACE = "replace"
    """Take a spare host for the failed one; its coordinates stay."""
    SHRINK = "shrink"
    """Go on without the failed one's replica (its host, or itself, where the mesh has only one)."""
    PROPAGATE = "propagate"
    """Repair nothing: whoever uses the process next gets the MeshFailure."""
    LEAVE = "leave"
    """Repair nothing: calls get a SupervisionError for the process and values from the others."""


@dataclass(frozen=True)
class Loss:
    """What was lost: one process of the host at place `slot`, or (index None) the whole host.

    `silent` means that the host was not heard of, rather than seen to end. `launch` means that it never came up.
    """

    slot: int
    index: int | None = None
    silent: bool = False
    launch: bool = False


@dataclass(frozen=True)
class Repair:
    """A repair that was begun at `t`."""

    t: float
    action: Action
    slot: int
    index: int | None = None
    outage_since: float | None = None
    trial: bool = False


@dataclass(frozen=True)
class Decision:
    """What to do, after how many seconds, and why. A restart with `outage_since` costs no budget; a `trial` takes a
    spare on suspicion."""

    action: Action
    delay: float
    why: str
    outage_since: float | None = None
    trial: bool = False

    def repair(self, now: float, loss: Loss) -> Repair:
        return Repair(now, self.action, loss.slot, loss.index, self.outage_since, self.trial)


RUNGS = {Action.RESTART: IN_PLACE, Action.RESTART_HOST: BY_STEP, Action.REPLACE: SPARE}


def decide(now: float, loss: Loss, repairs: Iterable[Repair], policy: Policy, spares: int) -> Decision:
    """Applies the restart policy to a lost process or host."""
    past = [repair for repair in repairs if repair.slot == loss.slot]
    own = [repair for repair in past if repair.action is not Action.RESTART or repair.index == loss.index]
    swap = next((repair for repair in reversed(past) if repair.action is Action.REPLACE), None)
    # An outage begins when a host falls silent, and lasts while no step comes up there.
    since = past[-1].outage_since if loss.launch and past else now if loss.silent and not loss.launch else None
    situation = restart_policy.Situation(
        [(repair.t, RUNGS[repair.action] if repair.outage_since is None else FREE) for repair in own],
        in_place=loss.index is not None,
        has_spare=spares > 0,
        bad_node=loss.silent,
        one_node=True,
        trial_since=swap.t if swap and swap.trial else None,
        outage=None if since is None else now - since,
    )
    remedy, delay = restart_policy.choose(now, situation, policy), _delay(now, loss, past, policy)
    if remedy.level == IN_PLACE:
        return Decision(Action.RESTART, delay, f"restart in place, {remedy.cost}")
    if remedy.level == BY_STEP:
        why = f"start the host's step again, {remedy.cost}"
        return Decision(Action.RESTART_HOST, delay, why, since if remedy.free else None)
    why = "the host fell silent" if remedy.level == SPARE and loss.silent else "all restarts are used up"
    if remedy.level == SPARE:
        return Decision(Action.REPLACE, 0.0, f"{why}, and there is a spare", trial=remedy.trial)
    return Decision(Action.PROPAGATE, 0.0, f"{why}, and {'a spare did not help' if spares else 'there is no spare'}")


def follow(
    answer: object, now: float, loss: Loss, repairs: Iterable[Repair], policy: Policy, spares: int
) -> Decision | None:
    """What a handler's answer means; None when it leaves the failure to the next one, and at last to `decide`."""
    if not answer:
        return None
    if not isinstance(answer, Action):
        return Decision(Action.LEAVE, 0.0, "handled by the mesh's owner")
    if answer is Action.REPLACE and not spares:
        return None
    chosen = Action.RESTART_HOST if answer is Action.RESTART and loss.index is None else answer
    restarts = chosen in (Action.RESTART, Action.RESTART_HOST)
    past = [repair for repair in repairs if repair.slot == loss.slot]
    return Decision(chosen, _delay(now, loss, past, policy) if restarts else 0.0, f"the mesh's owner says: {answer}")


def _delay(now: float, loss: Loss, past: Iterable[Repair], policy: Policy) -> float:
    return policy.pause(1 + sum(now - repair.t < STREAK and repair.index in (loss.index, None) for repair in past))
