"""Describes planned moves, for the live output and the report."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.move_state import Method
from slurm_ft.core.roles import role_of, with_role
from slurm_ft.observe import text

Data = Mapping[str, Any]

METHODS: Mapping[str, str] = {
    Method.PEERS: "after the next committed sync step",
    Method.CHECKPOINT: "after a checkpoint",
    Method.JIT: "with a just-in-time checkpoint",
    Method.SNAPSHOT: "after a snapshot",
    Method.RESTART: "without saving",
}


def _names(hosts: Any) -> str:
    return text.hostlist([*map(str, hosts)]) if isinstance(hosts, list | dict) else "?"


def _started(data: Data) -> str:
    return f"moving the ranks off {_names(data.get('hosts'))} {METHODS.get(str(data.get('method')), '')}"


def _ended(data: Data) -> str:
    hosts = _names(data.get("hosts"))
    if data.get("error"):
        return f"the move off {hosts} {'is postponed' if data.get('retry') else 'did not complete'}: {data['error']}"
    if not data.get("spares"):
        return f"{hosts} has been replaced after a failure"
    unit = "sync" if data.get("method") == Method.PEERS else "training"
    when = "" if data.get("step") is None else f" after {unit} step {data['step']}"
    return f"moved from {hosts} to {_names(data['spares'])}{when}"


FORMATTERS: Mapping[Kind, Callable[[Data], str]] = {
    Kind.MOVE_REQUESTED: lambda data: f"the user requested the replacement of {_names(data.get('hosts'))}",
    Kind.MOVE_STARTED: _started,
    Kind.MOVE_ENDED: _ended,
    Kind.HOST_DRAINED: lambda data: f"Slurm drains {data.get('host', '?')}: {data.get('why') or 'no reason given'}",
    Kind.HOST_RESUMED: lambda data: f"Slurm no longer drains {data.get('host', '?')}",
}


def lines(moves: Sequence[Event], roles: Sequence[str] = ()) -> list[str]:
    """Formats the MOVE_ENDED events of completed moves."""
    described = []
    for move in moves:
        replica = with_role(move.replica, role_of(roles, move.replica))
        described.append(f"replica {replica} {_ended(move.data)}: {move.data.get('why', '')}")
    return [f"planned moves: {len(moves)}", *(f"  {text.clean(line)}" for line in described)] if moves else []


def to_json(move: Event) -> dict[str, Any]:
    fields = {name: move.data.get(name) for name in ("hosts", "spares", "method", "step", "why")}
    return {"replica": move.replica, "ended": text.iso(move.t), **fields}
