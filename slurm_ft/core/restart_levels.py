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
    if situation.has_spare and situation.bad_node:
        return Remedy(SPARE)
    may_try = situation.has_spare and situation.one_node
    if may_try and situation.repeats and not situation.excused:
        return Remedy(SPARE, trial=True)
    for level, budget in ((IN_PLACE, policy.in_place), (BY_STEP, policy.step)):
        if not budget.restarts or (level == IN_PLACE and not situation.in_place):
            continue
        if situation.outage is not None and situation.outage < policy.outage_timeout:
            return Remedy(level, f"outage for {situation.outage:.0f} of at most {policy.outage_timeout:g} s", free=True)
        if situation.falls_back:
            return Remedy(level, "falling back to an older state", free=True)
        if situation.excused:
            return Remedy(level, "the keepers have given their memory back", free=True)
        count = used(now, situation.restarts, level, budget, situation.progressed)
        if count < budget.restarts:
            return Remedy(level, f"{count} of {budget.restarts} {'job step ' if level == BY_STEP else ''}restarts used")
    if situation.trial_since is not None and policy.step.used(now, [situation.trial_since], situation.progressed):
        return Remedy(GIVE_UP)
    return Remedy(SPARE, trial=True) if may_try else Remedy(GIVE_UP)


def used(now: float, restarts: Restarts, level: str, budget: Budget, progressed: float) -> int:
    """Returns how many restarts count against the budget of a restart level."""
    replaced = max((t for t, name in restarts if name == SPARE), default=-math.inf)
    return budget.used(now, (t for t, name in restarts if name == level and t >= replaced), progressed)
