"""Describes a replica's failure in its incident: the cause, the rank and the node."""

from __future__ import annotations

from slurm_ft.core import root_cause
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.roles import ACTOR_FAILED, role_of
from slurm_ft.core.state import Failure, Replica, RunState, with_node_names
from slurm_ft.observe.incidents import (
    ACTOR_FAILURE,
    Incident,
)


def set_cause(incident: Incident, failure: Failure, event: Event, replica: Replica, state: RunState) -> None:
    """Copies the latest version of a replica's failure into its incident."""
    incident.consequence = failure.consequence
    incident.explanation = with_node_names(failure.explanation, state.nodes)
    is_same_cause = incident.failure is not None and incident.failure.what == failure.what
    incident.failure = failure
    if is_same_cause:
        return
    incident.what = with_node_names(failure.what, state.nodes)
    incident.role = role_of(state.roles, replica.id)
    incident.cause = _category(failure, incident.role, state)
    incident.rank = failure.rank
    incident.host = _failed_node(failure, event, replica, state)
    if event.data.get("injected") is True and not event.data.get("requested"):
        incident.injected = True
    incident.log = failure.log
    incident.traceback = failure.traceback


def _category(failure: Failure, role: str, state: RunState) -> str:
    if role and failure.what.startswith(ACTOR_FAILED):  # no process has exited
        return ACTOR_FAILURE
    if state.is_mesh and failure.lost_node:
        return root_cause.NODE_LOST
    return failure.category


def _failed_node(failure: Failure, event: Event, replica: Replica, state: RunState) -> str:
    """Returns the value of `Incident.host`: the node of a failure, under the name that an administrator would drain."""
    host = failure.host or str(event.data.get("node", ""))
    if not failure.launch:
        if event.kind is Kind.STEP_ENDING:
            stragglers = [name for name, slow in state.slow.items() if slow.until is None and name in replica.hosts]
            host = stragglers[0] if stragglers else ""
        elif not host and len(replica.hosts) == 1:
            host = state.nodes.get(replica.hosts[0], "")
    return state.nodes.get(host, host)
