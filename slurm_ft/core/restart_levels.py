"""The restart policy that replicas and meshes share: a pure function from a failure to its remedy.

1. A node that is known to be bad is replaced by a spare.
2. Restarts cost no budget during an outage, and neither does the one that follows giving up a state, or an OOM
   kill that the keepers' memory has caused.
3. Otherwise the cheapest restart that has budget left is used: in place, then in a new job step. A spare starts with
   full budgets.
4. Before the program is blamed, a failure that was seen on one node only is tried on a spare. If the budgets run out
   there too, it is given up, so a program that fails everywhere does not use up the spares.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from slurm_ft.core.spec import Budget, Policy
from slurm_ft.core.state import BY_STEP, IN_PLACE, SPARE

GIVE_UP = "give up"
Restarts = Sequence[tuple[float, str]]


@dataclass(frozen=True)
class FailureFacts:
    """What is known about a failure."""

    restarts: Restarts
    """The time and the restart level of each earlier restart."""
    in_place: bool
    """The job step is intact, so its processes can be restarted without Slurm."""
    has_spare: bool
    bad_node: bool = False
    """A node is unreachable, has failed its health check or has reported a hardware error."""
    one_node: bool = False
    """The failure was seen on one node only."""
    repeats: bool = False
    """The same failure keeps recurring, so further restarts on this node are pointless."""
    trial_since: float | None = None
    """When the failing node replaced another node that was only suspected, if it did."""
    outage: float | None = None
    """Seconds for which a storage or network outage has lasted, if the failure is part of one."""
    progressed: float = math.inf
    """The time of the last progress. Later restarts count against the budgets however old they are."""
    falls_back: bool = False
    """The state that the attempt had resumed from has been given up."""
    excused: bool = False
    """The failure is put down to memory that the keepers have given back since."""


@dataclass(frozen=True)
class Remedy:
    """How to recover. `level` is IN_PLACE, BY_STEP, SPARE or GIVE_UP. A `free` restart costs no budget. A `trial`
    replaces a node that is only suspected. `cost` describes how much of the budget is used."""

    level: str
    cost: str = ""
    free: bool = False
    trial: bool = False


def choose(now: float, situation: FailureFacts, policy: Policy) -> Remedy:
    """Returns the cheapest remedy for a failure."""
    if situation.has_spare and situation.bad_node:
        return Remedy(SPARE)
    may_try_spare = situation.has_spare and situation.one_node
    restarts_are_pointless = situation.repeats and not situation.excused
    if may_try_spare and restarts_are_pointless:
        return Remedy(SPARE, trial=True)

    levels = [IN_PLACE, BY_STEP] if situation.in_place else [BY_STEP]
    for level in levels:
        if remedy := _restart(now, level, situation, policy):
            return remedy

    if may_try_spare and not _is_on_trial(now, situation, policy):
        return Remedy(SPARE, trial=True)
    return Remedy(GIVE_UP)


def _restart(now: float, level: str, situation: FailureFacts, policy: Policy) -> Remedy | None:
    """Returns a restart of this level, or None if its budget does not allow one."""
    budget = policy.in_place if level == IN_PLACE else policy.step
    if not budget.restarts:
        return None
    if why := _why_free(situation, policy):
        return Remedy(level, why, free=True)
    count = used(now, situation.restarts, level, budget, situation.progressed)
    if count >= budget.restarts:
        return None
    restarts = "restarts" if level == IN_PLACE else "job step restarts"
    return Remedy(level, f"{count} of {budget.restarts} {restarts} used")


def _why_free(situation: FailureFacts, policy: Policy) -> str | None:
    """Returns why the restart costs no budget, or None if it does."""
    if situation.outage is not None and situation.outage < policy.outage_timeout:
        return f"outage for {situation.outage:.0f} of at most {policy.outage_timeout:g} s"
    if situation.falls_back:
        return "falling back to an older state"
    if situation.excused:
        return "the keepers have given their memory back"
    return None


def _is_on_trial(now: float, situation: FailureFacts, policy: Policy) -> bool:
    """Returns whether the failing node has itself replaced a suspected node, within the budget's window."""
    if situation.trial_since is None:
        return False
    return policy.step.used(now, [situation.trial_since], situation.progressed) > 0


def used(now: float, restarts: Restarts, level: str, budget: Budget, progressed: float) -> int:
    """Returns how many restarts count against the budget of a restart level."""
    replaced = max((t for t, name in restarts if name == SPARE), default=-math.inf)
    return budget.used(now, (t for t, name in restarts if name == level and t >= replaced), progressed)
