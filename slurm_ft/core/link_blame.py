"""Decides who is at fault when sync steps keep failing although all processes live, and what becomes of the run.

controller/detect/links.py gathers the evidence. A replica at fault leaves like one that has lost a node. If none is, or
the run cannot do without it, that is an outage.

In a test, each rank runs an all-reduce of 4 MiB with its counterpart, through the training's backend. Refused votes,
long intervals and evaluations cause no test. A node at fault is the last choice among the spares, and later jobs
exclude it, until it has taken part in a commit.

In rare cases, a link that fails just as only its own replica commits a step is an outage too: if a heal from that
replica reaches only some ranks of each peer, no peer has a whole state.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, field

from slurm_ft.core import vote_errors
from slurm_ft.core.actions import EndRun
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import ACTIVE, Replica, RunState
from slurm_ft.errors import EXIT_FAILED, EXIT_TRY_AGAIN

FAILURES_TO_TEST = 2
"""DiLoCo discards its interval after three tries, so the tests come before the third."""
FAILURES_WITHOUT_PROOF = 5
"""If no test fails, so many sync steps must. Their timeout doubles each time, which a slow replica outlasts."""
SETUP_PATIENCE = 30.0
"""Replaces `outage_timeout` in a run whose replicas have never committed together."""
RETRY_DELAYS = {0: 0.0, 1: 20.0, 2: 300.0, 3: 1800.0}
"""The seconds for which a node stays out, by how often in a row its link has failed."""


@dataclass
class Evidence:
    """What is known about one failed sync step.

    Attributes:
        members: The replicas of its quorum.
        step: The sync step.
        failures: How many have failed in a row, while one of the members has not committed.
        steps: The sync step of each member's own state. Those that have not reported yet are missing.
        errors: Each member's most telling error, with the rank that had it.
        group: The most members that can communicate (link_search.py), or None if no pair was tested.
    """

    members: tuple[int, ...]
    step: int
    failures: int
    steps: dict[int, int] = field(default_factory=dict)
    errors: dict[int, tuple[int, str]] = field(default_factory=dict)
    group: list[int] | None = None

    @property
    def tests_have_failed(self) -> bool:
        return self.group is not None and len(self.group) < len(self.members)

    @property
    def is_conclusive(self) -> bool:
        """Whether more retries are unlikely to help."""
        return self.tests_have_failed or self.failures >= FAILURES_WITHOUT_PROOF

    @property
    def error(self) -> str:
        return max((error for _, error in self.errors.values()), key=vote_errors.specificity, default="")

    def error_of(self, replica: int) -> tuple[int, str]:
        return self.errors.get(replica, (0, "it does not respond"))

    def host_of(self, replica: Replica, state: RunState) -> str:
        """Returns the node to blame. Each rank communicates only with the same rank of other replicas."""
        for host in replica.hosts:
            if host in state.bad_links:
                return host
        rank, _ = self.error_of(replica.id)
        return replica.hosts[rank // replica.ranks_per_host]


def on_trial(members: Collection[int], state: RunState) -> list[int]:
    """Returns the members that try a node again whose link has failed. One failed sync step counts against them."""
    return [number for number in members if not state.bad_links.keys().isdisjoint(state.replicas[number].hosts)]


def retry_delay(host: str, state: RunState, min_replicas: int) -> float:
    """Returns the seconds after which a lost node may return, which are infinite if its link has failed too often.

    Only a sync step shows that a link works again, and one that fails stalls the other replicas. That costs nothing
    while they are too few to train.
    """
    delay = RETRY_DELAYS.get(state.bad_links.get(host, 0), math.inf)
    is_needed = state.active_count < state.required_replicas(min_replicas)
    return min(delay, RETRY_DELAYS[1]) if is_needed else delay


def describe_retry(host: str, state: RunState) -> str:
    """Says what becomes of a node whose link has failed."""
    if state.bad_links[host] in RETRY_DELAYS:
        return "is tried again later, in case its link has recovered"
    return "is tried again only if the run falls below --min-replicas, because its link keeps failing"


def culprits(evidence: Evidence, state: RunState) -> list[int]:
    """Returns the members at fault, or [] if that is unclear. The cases are in the order of their certainty.

    - If one connected group is larger than any other, the members outside it are at fault.
    - If no pair was tested, the members that are `on_trial` are at fault.
    - If the tests show no such group, or pass although FAILURES_WITHOUT_PROOF sync steps have failed, the members with
      an error of their own network card are at fault. They must be at most half, and the others must not fail among
      themselves.
    - After that many failures with passing tests, a minority that is trying to join is at fault.

    The last two cases require that the replicas have committed together before.
    """
    members = evidence.members
    if evidence.group and evidence.tests_have_failed:
        return [number for number in members if number not in evidence.group]
    if evidence.group is None and (retried := on_trial(members, state)):
        return retried
    # With a wrong setting, the first member to notice it aborts the others, and so seems to be the only one.
    if not evidence.is_conclusive or not state.has_ever_synced:
        return []
    if own_errors := _with_own_errors(evidence):
        return own_errors
    return _joining_minority(evidence, state)


def _with_own_errors(evidence: Evidence) -> list[int]:
    """Returns the members with an error of their own network card, if these errors explain the failure."""
    members = evidence.members
    own_errors = [number for number, (_, error) in evidence.errors.items() if vote_errors.is_local(error)]
    others_fail_too = evidence.tests_have_failed and len(members) - len(own_errors) > 1
    if others_fail_too or len(own_errors) > len(members) / 2:
        return []
    return sorted(own_errors)


def _joining_minority(evidence: Evidence, state: RunState) -> list[int]:
    """Returns a minority without which the others have committed, as when only the network for heals is down."""
    if evidence.tests_have_failed:
        return []
    members = evidence.members
    joining = [number for number in members if not has_committed(state.replicas[number], evidence.step - 1)]
    return joining if len(joining) < len(members) / 2 else []


def has_committed(replica: Replica, step: int) -> bool:
    """Returns whether the replica's current attempt has committed this sync step or a later one."""
    return replica.committed is not None and replica.committed >= step


def holders(evidence: Evidence, state: RunState) -> list[int]:
    """Returns the running replicas that have the state for the failed sync step, or a newer one."""
    return [
        number
        for number in state.running
        if evidence.steps.get(number, -1) >= evidence.step or has_committed(state.replicas[number], evidence.step - 1)
    ]


def why_indispensable(leaving: Collection[int], evidence: Evidence, state: RunState, policy: Policy) -> str | None:
    """Returns why the run cannot continue without these replicas, or None if it can.

    It cannot if fewer than `min_replicas` would remain, or if the others would lose more than one sync step.
    """
    others = [replica for replica in state.replicas if replica.id not in leaving]
    # A link that fails during an all-reduce may let only its own replica commit. That one step is worth repeating.
    group_steps = {evidence.steps[number] for number in evidence.group or ()}
    can_repeat = evidence.step > 1 and group_steps == {evidence.step - 1}
    if set(holders(evidence, state)) <= set(leaving) and not can_repeat:
        return "no other replica has the training state"
    spares = [host for host in state.spares if host not in state.unhealthy and host not in state.bad_links]
    remaining = sum(replica.state in ACTIVE for replica in others)
    if remaining + min(len(spares), len(leaving)) < state.required_replicas(policy.min_replicas):
        return f"no spare node is left, and {state.describe_minimum(policy.min_replicas)}"
    return None


def savers(evidence: Evidence, state: RunState) -> list[int]:
    """Returns the replicas that stay for the checkpoint of a stop. It may need a commit, so they must be connected."""
    steps = {n: max(evidence.steps.get(n, 0), state.replicas[n].sync_steps) for n in holders(evidence, state)}
    # The whole quorum may be outdated. One step is worth repeating, if that lets a member save that is known to work.
    newest = max((own for number, own in steps.items() if not state.replicas[number].unreachable), default=0)
    current = [number for number, own in steps.items() if own + 1 >= newest]
    group = evidence.group or []
    if evidence.tests_have_failed and not set(group).isdisjoint(current):
        return group
    # One that has not reported may be hung or dead.
    ranked = sorted(current, key=lambda number: (number not in evidence.steps, not state.replicas[number].sync_steps))
    return ranked[:1]


def patience(state: RunState, policy: Policy) -> float:
    """Returns the seconds for which an outage may last."""
    return policy.outage_timeout if state.has_ever_synced else min(SETUP_PATIENCE, policy.outage_timeout)


def verdict(evidence: Evidence, hosts: Collection[str], state: RunState) -> EndRun:
    """Returns how a run ends whose outage has lasted too long. `hosts` are the nodes at fault, if they are known.

    The job is requeued if a node is at fault, or if the replicas have committed together in this job. Otherwise the
    network settings may be wrong, and the run fails.
    """
    error = evidence.error
    if hosts:
        why = f"{', '.join(hosts)} cannot communicate with the other replicas ({error})"
        return EndRun(EXIT_TRY_AGAIN, why, Reason.NODES_LOST)
    if state.synced:
        return EndRun(EXIT_TRY_AGAIN, f"the replicas can no longer communicate ({error})", Reason.NODES_LOST)
    # The next job would have the same settings.
    return EndRun(EXIT_FAILED, f"the replicas cannot communicate ({error}); {vote_errors.NETWORK_SETTINGS}")
