"""Applies events to what a run knows of its nodes: which are spare, lost, unhealthy or slow, and whose links fail."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from slurm_ft.core import known_errors, move_transitions
from slurm_ft.core.events import Event, Kind, get_int, get_number
from slurm_ft.core.repeated_failures import PastFailure
from slurm_ft.core.state import FINAL, RANKS_RUN, LostHost, Replica, RunState, State, Straggler
from slurm_ft.core.timeouts import PERMANENT

# --- The links between replicas ---------------------------------------------------------------------------------------


def links_blamed(state: RunState, hosts: Iterable[str]) -> RunState:
    """Counts one more failure against the link of each of these nodes."""
    counts = {host: state.bad_links.get(host, 0) + 1 for host in hosts}
    return replace(state, bad_links={**state.bad_links, **counts})


def links_proven(state: RunState) -> RunState:
    """Notes that the links of the committing replicas work. Two of them cannot be in separate quorums."""
    if state.synced and not state.bad_links:
        return state
    committing = [replica for replica in state.replicas if replica.state in RANKS_RUN and replica.committed is not None]
    if len(committing) < 2 or state.cut_off:
        return state
    working = {host for replica in committing for host in replica.hosts}
    bad_links = {host: count for host, count in state.bad_links.items() if host not in working}
    return replace(state, synced=True, bad_links=bad_links)


def _cut_off(state: RunState, event: Event) -> RunState:
    state = links_blamed(state, event.data.get("hosts", ()))
    return replace(state, cut_off=state.cut_off.union(event.data.get("replicas", ())))


def _injected(state: RunState, event: Event) -> RunState:
    """Remembers the fault `link`, which outlasts the ranks and the agent of its node."""
    data = event.data
    replica = state.replica_of(event)
    has_cut_link = data.get("kind") == "link" and not data.get("error")
    if replica is None or not has_cut_link:
        return state
    rank = get_int(data, "rank") or 0
    seconds = get_number(data, "seconds") or PERMANENT
    index = rank // replica.ranks_per_host
    ends = dict.fromkeys(replica.hosts[index : index + 1], event.t + seconds)
    return replace(state, injected_links={**state.injected_links, **ends})


# --- The nodes --------------------------------------------------------------------------------------------------------


def _host(event: Event) -> str:
    return str(event.data.get("host", ""))


def health_checked(state: RunState, event: Event) -> RunState:
    """Applies the result of a health check. Any event but HOST_UNFIT means that the node has passed."""
    host = _host(event)
    unhealthy = {name: error for name, error in state.unhealthy.items() if name != host}
    if event.kind is Kind.HOST_UNFIT:
        unhealthy[host] = str(event.data.get("what", ""))
    return replace(state, unhealthy=unhealthy)


def parked(state: RunState, replica: Replica, event: Event) -> RunState:
    """Lists the nodes that the replica waits for as lost, so that they are probed."""
    entry = LostHost(event.t, str(event.data.get("why", "")))
    return replace(state, lost={**state.lost, **dict.fromkeys(replica.suspects, entry)})


def spare_taken(state: RunState, before: Replica, event: Event) -> RunState:
    """Takes a spare into use, and sets aside the node that it replaces. `before` is the replica before the swap."""
    bad = str(event.data["bad"])
    spare = event.data["spare"]
    state = replace(state, spares=tuple(host for host in state.spares if host != spare))
    state = move_transitions.reclaim(state, spare)
    if "lender" in event.data:
        state = state.with_replica(_after_loan(state.replicas[event.data["lender"]], lent=spare, bad=bad))
    if event.data.get("planned"):
        return _end_straggler(move_transitions.spare_taken(state, event), bad, event.t)
    if bad == spare or before.state is State.PARKED:  # in `lost` since parking, unless it has returned
        return state

    state = _end_straggler(state, bad, event.t)
    suspected_of = state.last_failure_of(before.id) if event.data.get("trial") else None
    may_be_innocent = suspected_of is not None and _proves_nothing(suspected_of)
    entry = LostHost(
        t=event.t,
        why=before.failure.what if before.failure else "",
        away=bad in before.suspects or may_be_innocent,
        suspected_of=suspected_of,
    )
    return replace(state, lost={**state.lost, bad: entry})


def _proves_nothing(failure: PastFailure) -> bool:
    """Returns whether the failure may stop on a spare although its node was not at fault.

    An outage of the storage or the network may end just as the spare starts, and any restart relieves a memory leak.
    """
    return failure.cause in known_errors.TRANSIENT or failure.lacks_memory


def _after_loan(lender: Replica, lent: str, bad: str) -> Replica:
    """Returns the lender, which now waits for the bad node in place of the one that it has lent."""
    return replace(
        lender,
        hosts=tuple(bad if host == lent else host for host in lender.hosts),
        suspects=(*lender.suspects, bad),
        untested=tuple(host for host in lender.untested if host != lent),
    )


def make_spare(state: RunState, host: str) -> RunState:
    """Turns a lost node into a spare. Any other node is left alone."""
    if host not in state.lost:
        return state
    lost = {name: entry for name, entry in state.lost.items() if name != host}
    return move_transitions.withhold_drained(replace(state, lost=lost, spares=(*state.spares, host)))


def _removed(state: RunState, event: Event) -> RunState:
    """Records that Slurm has taken a node from the job. A replica with running ranks learns of that from its agents."""
    host = _host(event)
    for replica in state.replicas:
        relies_on_host = host in replica.hosts and host not in replica.suspects
        if relies_on_host and replica.state not in RANKS_RUN | FINAL:
            state = state.with_replica(replace(replica, suspects=(*replica.suspects, host)))
    spares = tuple(spare for spare in state.spares if spare != host)
    return replace(state, removed=state.removed | {host}, spares=spares)


def _placed(state: RunState, event: Event) -> RunState:
    """Moves a logical node to another Kubernetes node. What was found wrong with it stays with the previous one."""
    host = str(event.data["host"])
    node = str(event.data["node"])
    previous = state.nodes.get(host, node)
    state = replace(state, nodes={**state.nodes, host: node})
    if previous == node:
        return state
    if host in state.bad_hosts:
        state = replace(state, faulty=state.faulty - {host} | {previous})
    unhealthy = {previous if name == host else name: error for name, error in state.unhealthy.items() if name != node}
    return _end_straggler(replace(state, unhealthy=unhealthy), host, event.t)


def _slow(state: RunState, event: Event) -> RunState:
    entry = Straggler(float(event.data.get("since", event.t)), str(event.data.get("what", "")))
    return replace(state, slow={**state.slow, _host(event): entry})


def _end_straggler(state: RunState, host: str, t: float) -> RunState:
    known = state.slow.get(host)
    if known is None or known.until is not None:
        return state
    return replace(state, slow={**state.slow, host: replace(known, until=t)})


HANDLERS: Mapping[Kind, Callable[[RunState, Event], RunState]] = {
    Kind.CUT_OFF: _cut_off,
    Kind.INJECTED: _injected,
    Kind.HOST_RETURNED: lambda state, event: make_spare(state, _host(event)),
    Kind.HOST_PLACED: _placed,
    Kind.HOST_REMOVED: _removed,
    Kind.HOST_SLOW: _slow,
    Kind.HOST_STEADY: lambda state, event: _end_straggler(state, _host(event), event.t),
}
