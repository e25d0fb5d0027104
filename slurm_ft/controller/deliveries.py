"""Tracks the sequence numbers of the agents' reports, so that each is recorded exactly once."""

from __future__ import annotations

from enum import Enum

from slurm_ft.controller.agents import AgentKey
from slurm_ft.core.events import Event, Kind


class Verdict(Enum):
    """Whether a report is the next in sequence, is a duplicate, or follows a lost one."""

    NEXT = "next"
    DUPLICATE = "duplicate"
    GAP = "gap"


class Deliveries:
    """The sequence number of the last report from each agent. A new controller rebuilds it from the event log."""

    def __init__(self, ranks_per_host: int) -> None:
        self._ranks_per_host = ranks_per_host
        self._last: dict[AgentKey, int] = {}
        self._steps: dict[int, int] = {}  # each replica's job step, during replay

    def replay(self, event: Event) -> None:
        """Applies an event that an earlier controller wrote."""
        replica = event.replica
        data = event.data
        if replica is None:
            return
        if event.kind is Kind.STEP_LAUNCHED:
            self._steps[replica] = int(data["step"])
        elif "n" in data:
            index = int(data["index"]) if "index" in data else int(data["rank"]) // self._ranks_per_host
            agent = (replica, self._steps.get(replica, 0), index)
            self._last[agent] = max(self.last(agent), int(data["n"]))

    def skip_to(self, agent: AgentKey, first: int) -> None:
        """Treats the reports before number `first` as delivered, because the agent can no longer resend them."""
        self._last[agent] = max(self.last(agent), first - 1)

    def last(self, agent: AgentKey) -> int:
        return self._last.get(agent, 0)

    def accept(self, agent: AgentKey, n: int) -> Verdict:
        """Classifies report number `n`, and counts it as delivered if it is the next one."""
        last = self.last(agent)
        if n != last + 1:
            return Verdict.DUPLICATE if n <= last else Verdict.GAP
        self._last[agent] = n
        return Verdict.NEXT
