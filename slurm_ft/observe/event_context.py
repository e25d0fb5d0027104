"""What the lines of a run's live output need to know about the events before them."""

from __future__ import annotations

import contextlib
import math

from slurm_ft.core.events import Event, Kind, occurred_at
from slurm_ft.core.state import RunState
from slurm_ft.core.transitions import observe
from slurm_ft.observe.incident_tracker import IncidentTracker
from slurm_ft.observe.ledger import MALFORMED

REPEAT_INTERVAL = 10.0
"""The seconds between two lines for an event that keeps recurring."""


class EventContext:
    """The run as of the latest event.

    Attributes:
        state: The run's state. It has no replicas if the events begin in the middle of a job.
        replica_count: The number of replicas, which may be known without the state. 0 if it is unknown.
        roles: Likewise, the role of each replica of a Monarch job.
        incidents: The incidents since the last RUN_STARTED.
        nodes: The Kubernetes node of each pod.
        is_protected: What the last statement of protection has said.
    """

    def __init__(self) -> None:
        self.state = RunState()
        self.replica_count = 0
        self.roles: tuple[str, ...] = ()
        self.incidents = IncidentTracker()
        self.nodes: dict[str, str] = {}
        self.is_protected = False

    def observe(self, event: Event) -> None:
        if event.kind is Kind.RUN_STARTED:
            self.incidents = IncidentTracker()
        elif event.kind is Kind.HOST_PLACED:
            self.nodes[str(event.data.get("host"))] = str(event.data.get("node"))
        elif event.kind is Kind.PROTECTION:
            self.is_protected = bool(event.data.get("protected"))

        before = self.state
        with contextlib.suppress(*MALFORMED):
            self.state = observe(before, event)
            self.incidents.add(before, event, self.state, occurred_at(event), ())
        if self.state.replicas:
            self.replica_count = len(self.state.replicas)
        if self.state.roles:
            self.roles = self.state.roles


class RateLimit:
    """Limits the events of each kind to one per REPEAT_INTERVAL."""

    def __init__(self) -> None:
        self._admitted_at: dict[tuple[Kind, int | None], float] = {}

    def admit(self, event: Event, group: int | None) -> bool:
        """Returns whether the event may be shown, and if so, counts it. Each replica or other `group` has a limit."""
        key = (event.kind, group)
        if event.t - self._admitted_at.get(key, -math.inf) < REPEAT_INTERVAL:
            return False
        self._admitted_at[key] = event.t
        return True
