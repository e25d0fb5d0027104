"""Passes the responses of core/divergence.py on to the ranks."""

from __future__ import annotations

from dataclasses import dataclass

from slurm_ft.controller.agents import AgentRegistry
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.save_requests import save_request
from slurm_ft.core import request_ids
from slurm_ft.core.decide import LAST_SAVE_TIMEOUT
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import Replica


@dataclass
class DivergedRanks:
    """Implements `divergence.Ranks`."""

    policy: Policy
    supervisor: Supervisor
    agents: AgentRegistry

    def resynchronize(self, replica: Replica) -> None:
        self.agents.send_to_replica(replica, {"type": "resync"})

    def save_both(self, first: int, second: int, why: str) -> None:
        request = save_request(self.supervisor.state, why, max(self.policy.save_within, LAST_SAVE_TIMEOUT))
        request["id"] = request_ids.for_diverged(request["id"], first, second)
        self.supervisor.record(Kind.SAVE_REQUESTED, **request)
