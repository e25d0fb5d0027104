"""Counts non-finite gradients by node, and decides when a node is to blame for them.

The ranks keep such gradients out of the weights, so nothing is restarted unless a spare node can help. A rank that gets
nothing but non-finite gradients raises an error, which the restart policy handles like any other. A gradient that
torchtitan's replay does not confirm counts like a non-finite one.

- A node is blamed for REPEATS such gradients within WINDOW, plus REPEATS for each that the median replica has. So bad
  data or a learning rate that is too high blames no node.
- The node stays until there is a spare, and a peer to heal from.
- If the gradients continue on the spare, the node becomes a spare again, and the replica is not moved for 24 hours.
- If several nodes of a replica have them together, all are named and none is replaced. With FSDP, only a non-finite
  loss shows where the NaN began.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from slurm_ft.core.event_data import RankFailed
from slurm_ft.core.events import Event, Kind, get_int
from slurm_ft.core.state import RANKS_RUN, NonFinite, Replica, RunState
from slurm_ft.util.statistics import median

REPEATS = 3
WINDOW = 24 * 3600.0
"""A node is blamed after this many non-finite gradients within this many seconds, if other replicas have none."""
REPORT_DELAY = 2.0
"""Seconds to wait for other nodes to report the same step."""
NOTE_SECONDS = 3600.0
MAX_NOTES = 3
MAX_TIMES = 64

Finding = tuple[Kind, int | None, Mapping[str, Any]]


def observe(state: RunState, event: Event) -> RunState:
    """Applies a NONFINITE event."""
    replica = state.replica_of(event)
    if replica is None:
        return state
    host = str(event.data.get("host", ""))
    known = state.nonfinite.get(host) or NonFinite(host, replica.id)
    entry = replace(
        known,
        replica=replica.id,
        rank=get_int(event.data, "rank") or 0,
        step=get_int(event.data, "step"),
        count=known.count + 1,
        mismatches=known.mismatches + (event.data.get("mismatch") is True),
        times=(*known.times, event.t)[-MAX_TIMES:],
    )
    return replace(state, nonfinite={**state.nonfinite, host: entry})


def mark_blamed(state: RunState, host: str, t: float) -> RunState:
    """Records that a node is being replaced. Should it be used again, its count starts over."""
    if host not in state.nonfinite:
        return state
    return replace(state, nonfinite={**state.nonfinite, host: replace(state.nonfinite[host], times=(), blamed=t)})


def notes(state: RunState, now: float) -> tuple[str, ...]:
    """Returns warnings about the nodes in use that have recently had a non-finite gradient."""
    recent = []
    for entry in state.nonfinite.values():
        is_recent = bool(entry.times) and now - entry.times[-1] < NOTE_SECONDS
        if is_recent and entry.host in state.replicas[entry.replica].hosts:
            recent.append(entry.description)
    if len(recent) > MAX_NOTES:
        recent[MAX_NOTES:] = [f"{len(recent)} nodes in all had such gradients; `slurm-ft report` lists them"]
    return tuple(recent)


def check(state: RunState, now: float) -> Iterator[Finding]:
    """Yields the events that replace a faulty node, or that reinstate one that was blamed wrongly."""
    is_ending = bool(state.stop) or state.first_done is not None
    has_peers = len(state.replicas) > 1
    if not state.nonfinite or is_ending or not has_peers:
        return
    times = {host: _recent_times(entry, now) for host, entry in state.nonfinite.items()}
    counts = [_highest_count(replica, times) for replica in state.replicas]
    typical = median(sorted(counts)[:-1])  # bad data and a diverging model affect all replicas alike
    for replica, count in zip(state.replicas, counts, strict=True):
        if count < REPEATS or replica.state not in RANKS_RUN:
            continue
        if former := _replaced_nodes(replica, state, now):
            yield from _reinstate(former, replica, state)
            continue
        host = _only_affected_node(replica, count, times)
        if host is None or count < REPEATS * (1 + typical):
            continue
        peers_had_time_to_report = now - times[host][REPEATS - 1] >= REPORT_DELAY
        if peers_had_time_to_report and _can_replace(replica, state):
            yield Kind.RANK_FAILED, replica.id, _failure(replica, state.nonfinite[host])
            return


def _recent_times(entry: NonFinite, now: float) -> list[float]:
    return [t for t in entry.times if now - t < WINDOW]


def _highest_count(replica: Replica, times: Mapping[str, list[float]]) -> int:
    """Returns the number of non-finite gradients on the replica's worst node."""
    return max((len(times.get(host, ())) for host in replica.hosts), default=0)


def _only_affected_node(replica: Replica, count: int, times: Mapping[str, list[float]]) -> str | None:
    """Returns the node that has had `count` such gradients, unless another has had more than half as many.

    NaN spreads through the collectives of a replica, so several of its nodes may report the same fault.
    """
    affected = [host for host in replica.hosts if 2 * len(times.get(host, ())) > count]
    return affected[0] if len(affected) == 1 else None


def _failure(replica: Replica, entry: NonFinite) -> RankFailed:
    what = f"rank {entry.rank} repeatedly had {entry.kind} gradients"
    return RankFailed(attempt=replica.attempt, rank=entry.rank, host=entry.host, nonfinite=True, what=what)


def _reinstate(hosts: list[str], replica: Replica, state: RunState) -> Iterator[Finding]:
    for host in hosts:
        if host in state.lost:
            kind = state.nonfinite[host].kind
            text = f"{kind} gradients continue without {host}, which is a spare again; check the data and model"
            yield Kind.NOTE, replica.id, {"text": text}
            yield Kind.HOST_RETURNED, None, {"host": host}


def _replaced_nodes(replica: Replica, state: RunState, now: float) -> list[str]:
    """Returns the nodes that the replica has recently given up for non-finite gradients."""
    blamed = (entry for entry in state.nonfinite.values() if entry.blamed is not None and now - entry.blamed < WINDOW)
    return [entry.host for entry in blamed if entry.replica == replica.id and entry.host not in replica.hosts]


def _can_replace(replica: Replica, state: RunState) -> bool:
    """Returns whether there is a spare and a peer to heal from, and no checkpoint would be interrupted."""
    has_donor = any(peer.is_donor for peer in state.replicas if peer is not replica)
    is_writing = replica.writing or state.is_writing(replica)
    return state.good_spare is not None and has_donor and not is_writing
