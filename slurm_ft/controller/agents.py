"""The agents of a run: who has said who it is, who is silent, how far their news have come, and whom to tell of a loss.

An agent is one host of one step of a replica; the name of its connection stands for it. A controller that was started
again knows which agents must be there but not their names: until they call, a stand-in is kept for each, and one that
never calls is lost.
"""

from __future__ import annotations

import time
from collections.abc import KeysView
from dataclasses import dataclass

from slurm_ft.channel import AgentServer
from slurm_ft.core.state import Replica
from slurm_ft.protocol import Command

AgentKey = tuple[int, int, int]
"""An agent, whatever its connection is called: replica, step, index of the host."""
Position = tuple[int, int]
"""A replica, and the index of one of its hosts."""

ASK_AGAIN = 1.0
"""Seconds until an agent is asked again who it is; if the question was lost, its next sign of life leads to another."""


@dataclass
class Peer:
    """An agent that has said who it is. Its silence counts from `quiet_until` on (monotonic seconds)."""

    replica: int
    step: int
    index: int
    host: str
    quiet_until: float

    @property
    def key(self) -> AgentKey:
        return self.replica, self.step, self.index


class Peers:
    """The agents of a run, by the names of their connections. Each question costs as much as the replica that it is
    about has hosts, however many replicas there are. A sign of life of each comes `every` so many seconds."""

    def __init__(self, server: AgentServer, every: float = 1.0) -> None:
        self._server, self._slack = server, every - 1.0
        self.heartbeat_interval = every
        self._peers: dict[bytes, Peer] = {}
        self._names: dict[int, list[bytes]] = {}  # of each replica's agents
        self._expected: set[bytes] = set()
        self._asked: dict[bytes, float] = {}  # whom we have just asked who it is, and when
        self._quiet_from = float("-inf")  # nobody's silence begins before

    def get(self, name: bytes) -> Peer | None:
        return self._peers.get(name)

    def of(self, replica: int) -> list[tuple[bytes, Peer]]:
        return [(name, self._peers[name]) for name in self._names.get(replica, ())]

    def add(self, name: bytes, peer: Peer) -> None:
        """Take an agent in. It takes the place of what stood for the same host before it."""
        for other, there in self.of(peer.replica):
            if other == name or there.index == peer.index:
                self.drop(other)
        self._peers[name] = peer
        self._quiet_from = min(self._quiet_from, peer.quiet_until)
        self._names.setdefault(peer.replica, []).append(name)

    def expect(self, replica: Replica, doubtful: str, silent_since: float) -> None:
        """Stand-ins for the agents of a replica, which are to call. One on the host `doubtful` counts as silent
        since so many seconds."""
        now = time.monotonic()
        for index in replica.addresses:
            name = b"expected.%d.%d" % (replica.id, index)
            host = replica.hosts[index]
            quiet_until = now - max(0.0, silent_since) if host == doubtful else now + self._slack
            self.add(name, Peer(replica.id, replica.step, index, host, quiet_until))
            self._expected.add(name)

    @property
    def names(self) -> KeysView[bytes]:
        return self._peers.keys()

    @property
    def connected(self) -> int:
        """How many have said who they are."""
        return len(self._peers) - len(self._expected)

    @property
    def missing(self) -> set[str]:
        """The hosts of agents that are to call and have not."""
        return {self._peers[name].host for name in self._expected}

    @property
    def positions(self) -> set[Position]:
        return {(peer.replica, peer.index) for peer in self._peers.values()}

    def has_step(self, replica: int, step: int) -> bool:
        """Is there an agent of this step?"""
        return any(peer.step == step for _, peer in self.of(replica))

    def mark_seen(self, peer: Peer, now: float) -> None:
        peer.quiet_until = now + self._slack

    def mark_all_seen(self, now: float) -> None:
        """Count all as heard: that they were not is our own doing."""
        for peer in self._peers.values():
            self.mark_seen(peer, now)

    def mark_disconnected(self, name: bytes, now: float) -> None:
        """An agent's connection has broken. If it lives it dials again at once; its host is asked meanwhile."""
        if peer := self._peers.get(name):
            peer.quiet_until = min(peer.quiet_until, now - PROBE_AFTER)
            self._quiet_from = min(self._quiet_from, peer.quiet_until)

    def silent(self, now: float, longer_than: float) -> list[tuple[bytes, Peer, float]]:
        """Those who are silent for longer than so many seconds, and for how long."""
        if now - self._quiet_from <= longer_than:
            return []  # as nearly always
        self._quiet_from = min((peer.quiet_until for peer in self._peers.values()), default=now)
        silences = ((name, peer, now - peer.quiet_until) for name, peer in self._peers.items())
        return [(name, peer, silence) for name, peer, silence in silences if silence > longer_than]

    def half_are_responsive(self, now: float, within: float, here: str) -> bool:
        """Is at most half of the agents silent for longer? From those on our own host nobody can cut us off, so they
        count as heard."""
        silent = sum(peer.host != here for _, peer, _ in self.silent(now, within))
        return 2 * silent <= len(self._peers)

    def drop(self, name: bytes) -> None:
        if peer := self._peers.pop(name, None):
            self._names[peer.replica].remove(name)
            self._expected.discard(name)

    def drop_step(self, replica: int, step: int) -> None:
        for name, peer in self.of(replica):
            if peer.step == step:
                self.drop(name)

    def request_hello(self, name: bytes) -> None:
        """Have an agent say who it is, and tell all again that we have not acknowledged. Asked once in ASK_AGAIN: many
        messages of one agent may wait here when we come up, and the answer to each would be all of its news."""
        now = time.monotonic()
        while self._asked and now - next(iter(self._asked.values())) >= ASK_AGAIN:
            del self._asked[next(iter(self._asked))]
        if name not in self._asked:
            self._asked[name] = now
            self._server.send(name, {"type": "who"})

    def send(self, name: bytes, message: Command) -> None:
        self._server.send(name, message)

    def send_to_replica(self, replica: Replica, message: Command) -> bool:
        """Tell all agents of the replica's step; says whether there was one."""
        names = [name for name, peer in self.of(replica.id) if peer.step == replica.step]
        for name in names:
            self._server.send(name, message)
        return bool(names)

    def send_to_host(self, replica: int, index: int, message: Command) -> bool:
        """Tell the agent of one host; says whether there was one."""
        names = [name for name, peer in self.of(replica) if peer.index == index]
        for name in names:
            self._server.send(name, message)
        return bool(names)


PROBE_AFTER = 1.8
"""Seconds without a sign of life after which the host itself is asked."""
UNREACHABLE_TIMEOUT = 3.0
"""Seconds without a sign of life of an agent whose host does not answer: agents on a host that is cut off have kept its
ranks from the Lighthouse by then."""
