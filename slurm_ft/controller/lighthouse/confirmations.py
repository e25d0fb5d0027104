"""Confirms minority quorums (train/replicas/fencing.py), once this controller has shown that it is not isolated.

Only evidence from after the request counts, so no timeout races with the Lighthouse's. It is either a reply to a ping
from a majority of the run's nodes, or from half of the remaining agents together with a renewal of the lease.

A minority may also be a replica that was frozen or restarted while the others left the Lighthouse, for example to
export the model. It would train the same steps again and overwrite their checkpoints, so it is refused.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from slurm_ft.controller.agents import Peers
from slurm_ft.core.state import RunState
from slurm_ft.run_folder.lease import LeaseHolder
from slurm_ft.wire.protocol import Confirm, Confirmed, Pong

PING_INTERVAL = 1.0


def outdated(state: RunState, members: Mapping[int, str], sender: int, request: Confirm) -> str:
    """Returns why the state of replica `sender` is too old to commit, or ''. `members` has the torchft IDs of the
    replicas that run or have finished.

    A replica that has missed only the newest commit may repeat it: if that was the last one, this replica may be the
    only one that writes the model. One that is just starting may train too, since a short run can end before it joins.
    """
    if state.replicas[sender].committed is None and state.replicas[sender].failure is None:
        return ""
    step = request.get("step", math.inf)
    quorum = set(request.get("members", ()))
    for number, member in members.items():
        replica = state.replicas[number]
        if member not in quorum and not replica.unreachable and (replica.committed or 0) > step:
            return f"replica {number} has a newer state, and is not in this quorum"
    return ""


class Confirmations:
    """Answers requests in rounds; one that arrives during a round waits for the next. `majority` is the number of
    agents that suffices without the lease. Times are from time.monotonic()."""

    def __init__(self, peers: Peers, lease: LeaseHolder, majority: int) -> None:
        self._peers = peers
        self._lease = lease
        self._majority = majority
        self._current: dict[tuple[bytes, str], Confirmed] = {}  # the replies that this round will release
        self._queued: dict[tuple[bytes, str], Confirmed] = {}  # and those for the next
        self._replied: set[bytes] = set()
        self._began = -math.inf  # also identifies the round in pings
        self._pinged = -math.inf

    def request(self, name: bytes, message: Confirm, now: float, refusal: str = "") -> None:
        reply = Confirmed(type="confirmed", id=message["id"], received=message["received"], refusal=refusal)
        if refusal:
            self._peers.send(name, reply)
        elif (key := (name, message["id"])) not in self._current:
            self._queued[key] = reply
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
                self._replied = set()
                self._began = now
                self._pinged = -math.inf
            if not self._proven():
                self._ping(now)
                return
            for (name, _), reply in self._current.items():
                self._peers.send(name, reply)
            self._current = {}

    def _proven(self) -> bool:
        replies = len(self._replied)
        renewed = self._lease.renewed_at > self._began
        return replies >= self._majority or (renewed and 2 * replies >= len(self._peers.names))

    def _ping(self, now: float) -> None:
        if now - self._pinged >= PING_INTERVAL:
            self._pinged = now
            for name in self._peers.names - self._replied:
                self._peers.send(name, {"type": "ping", "round": self._began})
