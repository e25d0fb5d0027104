"""Tracks the sequence numbers of the agents' reports, so that each is recorded exactly once."""

from __future__ import annotations

from enum import Enum

from slurm_ft.controller.agents import AgentKey
from slurm_ft.core.events import Event, Kind


class Verdict(Enum):
    """What a number says of its message."""

    NEXT = "next"
    KNOWN = "known"
    GAP = "gap"


class Deliveries:
    """The number of the last news (agent/outbox.py) of each agent. What counts is what the log holds: a controller that
    takes over learns from it which it has."""

    def __init__(self, ranks_per_host: int) -> None:
        self._ranks_per_host = ranks_per_host
        self._last: dict[AgentKey, int] = {}
        self._steps: dict[int, int] = {}  # of each replica, as far as it was replayed

    def replay(self, event: Event) -> None:
        """Take in what an earlier controller has written."""
        replica, data = event.replica, event.data
        if replica is None:
            return
        if event.kind is Kind.STEP_LAUNCHED:
            self._steps[replica] = int(data["step"])
        elif "n" in data:
            index = int(data["index"]) if "index" in data else int(data["rank"]) // self._ranks_per_host
            who = (replica, self._steps.get(replica, 0), index)
            self._last[who] = max(self.last(who), int(data["n"]))

    def skip_to(self, who: AgentKey, first: int) -> None:
        """The agent can tell again what it has told from number `first` on; what came before counts as told."""
        self._last[who] = max(self.last(who), first - 1)

    def last(self, who: AgentKey) -> int:
        return self._last.get(who, 0)

    def accept(self, who: AgentKey, n: int) -> Verdict:
        """A message with this number has come. The next one is taken as written down."""
        last = self.last(who)
        if n != last + 1:
            return Verdict.KNOWN if n <= last else Verdict.GAP
        self._last[who] = n
        return Verdict.NEXT
