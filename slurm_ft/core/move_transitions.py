"""Applies the events of planned moves (move_state.py) to the state of a run."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any

from slurm_ft.core import saves
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.move_state import FailedMoves, Method, Move
from slurm_ft.core.state import LostHost, RunState

RETRY_DELAY = 600.0
MAX_RETRY_DELAY = 6 * 3600.0
"""Seconds until a failed move off a drained or slow node is tried again. The delay doubles with each failure."""


def _update(state: RunState, **changes: Any) -> RunState:
    return replace(state, moves=replace(state.moves, **changes))


def update_current(state: RunState, **changes: Any) -> RunState:
    move = state.moves.current
    return _update(state, current=replace(move, **changes)) if move else state


def _requested(state: RunState, event: Event) -> RunState:
    hosts = dict.fromkeys(event.data.get("hosts", ()), bool(event.data.get("force")))
    failed = {host: entry for host, entry in state.moves.failed.items() if host not in hosts}
    return _update(state, requested={**state.moves.requested, **hosts}, failed=failed)


def _probed(state: RunState, event: Event) -> RunState:
    entry = int(event.data["attempt"]), tuple(event.data["methods"])
    return _update(state, methods={**state.moves.methods, event.replica: entry})


def _started(state: RunState, event: Event) -> RunState:
    data = event.data
    replica = state.replica_of(event)
    if replica is None:
        return state
    move = Move(
        id=str(data["id"]),
        replica=replica.id,
        attempt=int(data["attempt"]),
        hosts=dict(data["hosts"]),
        method=Method(data["method"]),
        began=event.t,
    )
    return _update(state, current=move)


def _paused(state: RunState, event: Event) -> RunState:
    return update_current(state, paused_at=event.t, step=event.data.get("step"), error=event.data.get("error", ""))


def save_ended(state: RunState, event: Event) -> RunState:
    """Notes the result of the move's checkpoint. Only that of the moving replica matters."""
    move = state.moves.current
    save = state.save
    if move is None or save is None or save.id != move.id:
        return state
    own = replace(save, replicas=frozenset({move.replica}), attempts={move.replica: move.attempt})
    outcome = saves.outcome(own, collective=False)
    if outcome.complete:
        return update_current(state, saved_at=event.t, step=outcome.step)
    return update_current(state, error=f"the checkpoint failed: {outcome.why}")


def jit_ended(state: RunState, event: Event) -> RunState:
    """Notes the result of the move's just-in-time checkpoint."""
    move = state.moves.current
    data = event.data
    if move is None or move.method is not Method.JIT:
        return state
    if event.replica != move.replica or data.get("attempt") != move.attempt:
        return state
    return update_current(state, step=data.get("step"), error=str(data.get("error") or ""))


def spare_taken(state: RunState, event: Event) -> RunState:
    """Sets aside the node that a move has vacated. One that was only drained becomes a spare when Slurm resumes it."""
    moves = state.moves
    host = str(event.data["bad"])
    if moves.current is None:
        return state
    state = update_current(state, spares={**moves.current.spares, host: str(event.data["spare"])})
    is_straggler = host in state.slow and state.slow[host].until is None
    if host in moves.requested or is_straggler:
        return replace(state, lost={**state.lost, host: LostHost(event.t, moves.current.hosts[host], away=False)})
    return withhold_drained(replace(state, spares=(*state.spares, host)))


def reclaim(state: RunState, host: str) -> RunState:
    """Puts a node back into use that was set aside."""
    state = replace(state, lost={name: entry for name, entry in state.lost.items() if name != host})
    return _update(state, withheld=tuple(name for name in state.moves.withheld if name != host))


def _ended(state: RunState, event: Event) -> RunState:
    """Applies MOVE_ENDED, which ends the current move or answers a request."""
    data = event.data
    hosts = data.get("hosts", ())
    if data.get("failed"):
        state = _count_failed_move(state, event)
    elif not data.get("error"):
        state = _retire_requested(state, hosts)
    if data.get("id"):  # without an ID, it only answers a request
        state = _update(state, current=None)
    if data.get("retry"):
        return state
    return _update(state, requested={host: force for host, force in state.moves.requested.items() if host not in hosts})


def _count_failed_move(state: RunState, event: Event) -> RunState:
    """Delays the next move off the event's nodes, unless it is to be retried at once."""
    failed = dict(state.moves.failed)
    for host in event.data.get("hosts", ()):
        count = failed[host].count if host in failed else 0
        delay = 0.0 if event.data.get("retry") else min(RETRY_DELAY * 2.0 ** min(count, 10), MAX_RETRY_DELAY)
        failed[host] = FailedMoves(count + 1, str(event.data.get("error", "")), event.t + delay)
    return _update(state, failed=failed)


def _retire_requested(state: RunState, hosts: Iterable[str]) -> RunState:
    """Keeps the nodes that the user wanted replaced from returning as spares, also if one was lost first."""
    lost = dict(state.lost)
    for host in hosts:
        if host in state.moves.requested and host in lost:
            lost[host] = LostHost(lost[host].t, lost[host].why, away=False)
    return replace(state, lost=lost)


def _drain_changed(state: RunState, event: Event) -> RunState:
    host = str(event.data.get("host", ""))
    drained = {name: why for name, why in state.moves.drained.items() if name != host}
    if event.kind is Kind.HOST_DRAINED:
        drained[host] = str(event.data.get("why", ""))
    return withhold_drained(_update(state, drained=drained))


def withhold_drained(state: RunState) -> RunState:
    """Takes drained nodes out of the spares, and puts resumed ones back."""
    idle = [*state.spares, *(host for host in state.moves.withheld if host not in state.removed)]
    spares = tuple(host for host in idle if host not in state.moves.drained)
    return _update(replace(state, spares=spares), withheld=tuple(host for host in idle if host not in spares))


HANDLERS: Mapping[Kind, Callable[[RunState, Event], RunState]] = {
    Kind.MOVE_REQUESTED: _requested,
    Kind.MOVE_PROBED: _probed,
    Kind.MOVE_STARTED: _started,
    Kind.MOVE_PAUSED: _paused,
    Kind.MOVE_ENDED: _ended,
    Kind.HOST_DRAINED: _drain_changed,
    Kind.HOST_RESUMED: _drain_changed,
}
