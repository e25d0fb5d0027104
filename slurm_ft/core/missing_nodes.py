"""Decides how long a replica waits for a node that is unreachable or down.

There are two waits. While a node is *unreachable*, the ranks keep running, because they hold the training state and the
network may recover. Once the job step is gone and no spare is left, the replica is *parked* until a node returns or
lending.py finds one. Otherwise, `lacking` tells run_end.py that other nodes would cure the failure.

Enough free spares end the first wait at once, unless a torchft replica would have no peer to heal from. Otherwise the
wait lasts `reconnect_timeout`. It is extended to `outage_timeout` if no reachable replica has the same state and no
survivor can save it.

Ranks are kept only where the controller can probe the node. In local runs, on Kubernetes, and behind a firewall that
drops the probe, the job step ends after `agent_timeout`. Behind a firewall and after a head failover, the last torchft
replica with the newest state is kept nevertheless.
"""

from __future__ import annotations

from collections import Counter

from slurm_ft.core import holders, known_errors, lending, link_blame, network_faults
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import ACTIVE, FINAL, RANKS_RUN, Replica, RunState, State


def lacking(replica: Replica, state: RunState) -> list[str]:
    """Returns the nodes that keep the replica from training because they are down or faulty.

    A suspect counts only in an outage. Otherwise its launch may have failed through a mistake in the run's setup.

    If the run cannot do without the replica, a failed health check ends it once the budget of job steps is used up, or
    after `outage_timeout` if the run has trained. A failed network test does so after `outage_timeout`, and a GPU error
    when restarts have not cured it.
    """
    if replica.has_finished or replica.refusal:
        return []
    unusable = {*state.removed, *state.unhealthy}
    failure = replica.current_failure
    if failure is not None and failure.cause == known_errors.GPU:
        unusable.add(failure.host)
    if replica.outage is not None:
        unusable.update(replica.suspects)
    return [host for host in replica.hosts if host in unusable]


def must_drop_agent(now: float, replica: Replica, state: RunState, policy: Policy) -> bool:
    """Returns whether the replica has an unreachable node that is no longer worth waiting for."""
    if not replica.unreachable:
        return False
    if replica.state is State.BROKEN:  # its agent would not get the command to stop the ranks
        return True
    return replica.state in RANKS_RUN and not _keeps_ranks(now, replica, state, policy)


def _keeps_ranks(now: float, replica: Replica, state: RunState, policy: Policy) -> bool:
    """Returns whether the ranks of a replica with an unreachable node should keep running."""
    timed_out = now >= reconnect_deadline(replica, state, policy)
    removed_by_slurm = not state.removed.isdisjoint(replica.unreachable)
    if timed_out or removed_by_slurm:
        return False
    if state.stop:
        others_can_save = state.has_donor or replica.survivors_armed
        return not others_can_save
    if holders.is_needed_as_donor(replica, state):
        return True  # a spare would have no peer to heal from
    if state.save and any(peer.is_donor and state.departure_of(peer) for peer in state.replicas):
        return False  # its other nodes may hold up the quorum, without which a peer cannot save before it leaves
    # Without enough spares, stopping the ranks gains nothing.
    offered = lending.with_loans(now, replica, state, policy).spares
    reserved = sum(len(other.suspects) for other in state.replicas if other.state in ACTIVE)
    return len(offered) - reserved < len(replica.unreachable)


def reconnect_deadline(replica: Replica, state: RunState, policy: Policy) -> float:
    """Returns when to stop waiting for the replica's unreachable nodes. It must have one."""
    last_heard = min(replica.unreachable.values())
    holds_last_copy = holders.is_last_holder(replica, state) and not replica.survivors_armed
    if holds_last_copy and policy.reconnect_timeout:  # 0 turns the wait off
        return last_heard + max(policy.reconnect_timeout, policy.outage_timeout)
    return last_heard + policy.reconnect_timeout


def may_park(now: float, replica: Replica, state: RunState, policy: Policy) -> bool:
    """Returns whether the replica may wait for a missing node.

    It may do so indefinitely while enough other replicas remain, and otherwise for `outage_timeout`.
    """
    if replica.is_vacant:
        return any(other.state not in FINAL and not other.is_vacant for other in state.replicas)
    if not replica.suspects:
        return False
    if _is_awaited(now, replica, state, policy) or _has_place_elsewhere(replica, state):
        return True
    # Parked replicas that are past their own timeout must not keep each other waiting.
    others = [other for other in state.replicas if other.id != replica.id]
    others = [other for other in others if not other.is_vacant and not state.departure_of(other)]
    others = [other for other in others if other.state is not State.PARKED or _is_awaited(now, other, state, policy)]
    run_continues = any(other.state not in FINAL for other in others)
    remaining = sum(not other.is_given_up and other.state is not State.STOPPED for other in others)
    return run_continues and remaining >= state.required_replicas(policy.min_replicas)


def _has_place_elsewhere(replica: Replica, state: RunState) -> bool:
    """Returns whether another job has spares for the whole replica, which it can take once it is parked."""
    spares = Counter(state.host_jobs.get(host) for host in state.spares if not state.may_take(replica, host))
    return any(count >= replica.size for count in spares.values())


def _is_awaited(now: float, replica: Replica, state: RunState, policy: Policy) -> bool:
    """Returns whether it is worth pausing the run for the replica's missing nodes."""
    if policy.requeue and network_faults.has_bad_node(replica):  # other nodes are a better bet than a repair
        return False
    is_recent = replica.outage is not None and now - replica.outage.first < policy.outage_timeout
    if not is_recent and not _links_are_retried(now, replica, state, policy):
        return False
    may_return = {host for host in (*replica.suspects, *state.lost) if not state.is_gone(host)}
    return len(may_return) + len(state.spares) >= len(replica.suspects)


def _links_are_retried(now: float, replica: Replica, state: RunState, policy: Policy) -> bool:
    """Returns whether the replica lacks only nodes whose links have failed, and these are to be tried again.

    The links may have recovered long ago. They are tried when the loss of another replica makes that necessary.
    """
    lacks_only_links = all(host in state.bad_links for host in replica.suspects)
    if not lacks_only_links or not state.has_donor:
        return False
    return any(other.is_given_up and now - other.since < policy.outage_timeout for other in state.replicas)


def is_stranded(replica: Replica, state: RunState) -> bool:
    """Returns whether a parked replica would stay incomplete even if every node returned that still can."""
    state = state.with_spares_for(replica)
    gone = sum(map(state.is_gone, replica.suspects))
    if not gone:
        return False
    awaited = {host for other in state.parked for host in other.suspects}
    future_spares = {host for host in (*state.spares, *state.lost) if not state.is_gone(host)} - awaited
    return len(future_spares) < gone


def describe_wait(replica: Replica, state: RunState) -> str:
    """Says what will become of each node that a parked replica lacks."""

    def fate(host: str) -> str:
        if host in state.removed:
            return "Slurm has removed {} from the job"
        if state.is_gone(host):
            return "the run no longer uses {}"
        if host in state.bad_links:
            return "{} " + link_blame.describe_retry(host, state)
        return "the replica waits for {}"

    groups: dict[str, list[str]] = {}
    for host in replica.suspects:
        groups.setdefault(fate(host), []).append(host)
    return "; ".join(text.format(", ".join(hosts)) for text, hosts in groups.items())
