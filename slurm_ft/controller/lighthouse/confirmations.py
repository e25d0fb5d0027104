"""Confirms the first commit of a quorum that lacks a replica (train/replicas/fencing.py).

held_back.py judges whether an absent replica has a newer state. Commits are reported in batches, so the agents of those
replicas must first answer a ping.

For a minority, this controller must also show that it is not isolated. Only evidence from after the request counts, so
no timeout races with the Lighthouse's. It is either a reply to a ping from a majority of the run's nodes, or from half
of the remaining agents together with a renewal of the lease.
"""

from __future__ import annotations

import math

from slurm_ft.controller.agents import AgentRegistry
from slurm_ft.controller.lighthouse.held_back import HeldBack, Ruling
from slurm_ft.run_folder.lease import LeaseHolder
from slurm_ft.wire.protocol import Confirm, Confirmed, Pong

PING_INTERVAL = 1.0


class Confirmations:
    """Answers requests in rounds; one that arrives during a round waits for the next. `majority` is the number of
    agents that suffices without the lease. Times are from time.monotonic()."""

    def __init__(self, agents: AgentRegistry, lease: LeaseHolder, majority: int, held_back: HeldBack) -> None:
        self._agents = agents
        self._lease = lease
        self._majority = majority
        self._held_back = held_back
        self._current: dict[tuple[bytes, str], Confirm] = {}  # the requests that this round will answer
        self._queued: dict[tuple[bytes, str], Confirm] = {}  # and those for the next
        self._quorums: list[Confirm] = []  # one request of each quorum in this round
        self._replied: set[bytes] = set()
        self._began = -math.inf  # also identifies the round in pings
        self._pinged = -math.inf

    def request(self, name: bytes, message: Confirm, now: float) -> None:
        if (ruling := self._judge(name, message)).refusal:
            self._reply(name, message, ruling)
        elif (key := (name, message["id"])) not in self._current:
            self._queued[key] = message
        self.advance(now)

    def pong(self, name: bytes, message: Pong, now: float) -> None:
        if message["round"] == self._began:
            self._replied.add(name)
            self.advance(now)

    def advance(self, now: float) -> None:
        """Finishes the current round if possible, and starts the next."""
        while self._current or self._queued:
            if not self._current:
                self._current = self._queued
                self._queued = {}
                self._quorums = list({tuple(each["members"]): each for each in self._current.values()}.values())
                self._replied = set()
                self._began = now
                self._pinged = -math.inf
            if any(request["is_minority"] for request in self._quorums) and not self._proven():
                self._ping(set(self._agents.names), now)
                return
            if silent := self._outsiders() - self._replied:
                self._ping(silent, now)
                return
            for (name, _), request in self._current.items():
                self._reply(name, request, self._judge(name, request))
            self._current = {}

    def _judge(self, name: bytes, request: Confirm) -> Ruling:
        agent = self._agents.get(name)
        return self._held_back.judge(agent.replica, request) if agent else Ruling("this attempt has failed")

    def _reply(self, name: bytes, request: Confirm, ruling: Ruling) -> None:
        refusal = ruling.refusal or ""
        reply = Confirmed(type="confirmed", id=request["id"], received=request["received"], refusal=refusal)
        self._agents.send(name, reply | {"wait": ruling.wait})

    def _outsiders(self) -> set[bytes]:
        """Returns the agents that report the commits of the absent replicas."""
        replicas = {replica for request in self._quorums for replica in self._held_back.outsiders(request)}
        return {name for replica in replicas for name, agent in self._agents.of(replica) if agent.index == 0}

    def _proven(self) -> bool:
        replies = len(self._replied)
        renewed = self._lease.renewed_at > self._began
        return replies >= self._majority or (renewed and 2 * replies >= len(self._agents.names))

    def _ping(self, names: set[bytes], now: float) -> None:
        if now - self._pinged >= PING_INTERVAL:
            self._pinged = now
            for name in sorted(names - self._replied):
                self._agents.send(name, {"type": "ping", "round": self._began})
