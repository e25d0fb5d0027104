"""Applies events to what a run knows of the network links between its replicas."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace

from slurm_ft.core.events import Event, Kind, get_int, get_number
from slurm_ft.core.state import RANKS_RUN, RunState
from slurm_ft.core.timeouts import PERMANENT


def blamed(state: RunState, hosts: Iterable[str]) -> RunState:
    """Counts one more failure against the link of each of these nodes."""
    counts = {host: state.bad_links.get(host, 0) + 1 for host in hosts}
    return replace(state, bad_links={**state.bad_links, **counts})


def after_commits(state: RunState) -> RunState:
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
    state = blamed(state, event.data.get("hosts", ()))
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


HANDLERS: Mapping[Kind, Callable[[RunState, Event], RunState]] = {Kind.CUT_OFF: _cut_off, Kind.INJECTED: _injected}
