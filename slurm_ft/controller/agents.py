"""The agents of a run: who has said who it is, who is silent, how far their news have come, and whom to tell of a loss.

An agent is one host of one step of a replica; the name of its connection stands for it. A controller that was started
again knows which agents must be there but not their names: until they call, a stand-in is kept for each, and one that
never calls is lost.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Collection, Coroutine, Iterator, KeysView, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any

from slurm_ft.agent.network import PORTS
from slurm_ft.channel import Message, Server
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.state import FINAL, RANKS_RUN, Replica, RunState, State

Who = tuple[int, int, int]
"""An agent, whatever its connection is called: replica, step, index of the host."""
Spot = tuple[int, int]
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
    def who(self) -> Who:
        return self.replica, self.step, self.index


class Peers:
    """The agents of a run, by the names of their connections. Each question costs as much as the replica that it is
    about has hosts, however many replicas there are. A sign of life of each comes `every` so many seconds."""

    def __init__(self, server: Server, every: float = 1.0) -> None:
        self._server, self._slack = server, every - 1.0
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
    def called(self) -> int:
        """How many have said who they are."""
        return len(self._peers) - len(self._expected)

    @property
    def missing(self) -> set[str]:
        """The hosts of agents that are to call and have not."""
        return {self._peers[name].host for name in self._expected}

    @property
    def spots(self) -> set[Spot]:
        return {(peer.replica, peer.index) for peer in self._peers.values()}

    def any_of(self, replica: int, step: int) -> bool:
        """Is there an agent of this step?"""
        return any(peer.step == step for _, peer in self.of(replica))

    def hear(self, peer: Peer, now: float) -> None:
        peer.quiet_until = now + self._slack

    def hear_all(self, now: float) -> None:
        """Count all as heard: that they were not is our own doing."""
        for peer in self._peers.values():
            self.hear(peer, now)

    def cut(self, name: bytes, now: float) -> None:
        """An agent's connection has broken. If it lives it dials again at once; its host is asked meanwhile."""
        if peer := self._peers.get(name):
            peer.quiet_until = min(peer.quiet_until, now - SILENT)
            self._quiet_from = min(self._quiet_from, peer.quiet_until)

    def silent(self, now: float, longer_than: float) -> list[tuple[bytes, Peer, float]]:
        """Those who are silent for longer than so many seconds, and for how long."""
        if now - self._quiet_from <= longer_than:
            return []  # as nearly always
        self._quiet_from = min((peer.quiet_until for peer in self._peers.values()), default=now)
        silences = ((name, peer, now - peer.quiet_until) for name, peer in self._peers.items())
        return [(name, peer, silence) for name, peer, silence in silences if silence > longer_than]

    def most_are_heard(self, now: float, within: float, here: str) -> bool:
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

    def ask_who(self, name: bytes) -> None:
        """Have an agent say who it is, and tell all again that we have not acknowledged. Asked once in ASK_AGAIN: many
        messages of one agent may wait here when we come up, and the answer to each would be all of its news."""
        now = time.monotonic()
        while self._asked and now - next(iter(self._asked.values())) >= ASK_AGAIN:
            del self._asked[next(iter(self._asked))]
        if name not in self._asked:
            self._asked[name] = now
            self._server.send(name, {"type": "who"})

    def send(self, name: bytes, message: Message) -> None:
        self._server.send(name, message)

    def tell(self, replica: Replica, message: Message) -> bool:
        """Tell all agents of the replica's step; says whether there was one."""
        names = [name for name, peer in self.of(replica.id) if peer.step == replica.step]
        for name in names:
            self._server.send(name, message)
        return bool(names)

    def tell_host(self, replica: int, index: int, message: Message) -> bool:
        """Tell the agent of one host; says whether there was one."""
        names = [name for name, peer in self.of(replica) if peer.index == index]
        for name in names:
            self._server.send(name, message)
        return bool(names)


SILENT = 1.8
"""Seconds without a sign of life after which the host itself is asked."""
GONE = 3.0
"""Seconds without a sign of life of an agent whose host does not answer: agents on a host that is cut off have kept its
ranks from the Lighthouse by then."""
ANSWERS_WITHIN = 1.2
"""Seconds in which a lost packet is sent once more."""
NO_PORT = PORTS[-1]
"""On which next to never anybody listens, of those that the hosts of a run must be able to reach."""


class HostWatch:
    """Tells a host that is gone from an agent that is late.

    The kernel of a host that is there answers at once, however busy the host is: it refuses a connection to a port on
    which nobody listens. One that has answered before and does not any more is gone, or cut off. Where a firewall
    answers for nobody, silence alone tells.
    """

    def __init__(self, do: Callable[[Coroutine[Any, Any, None]], None]) -> None:
        """`do` runs what takes time."""
        self._do = do
        self._answers = dict[str, bool]()
        self._asked = set[str]()

    def is_gone(self, address: str) -> bool:
        return self._answers.get(address) is False

    def ask(self, address: str) -> None:
        """Look whether the host at this address is there, unless that is done already."""
        if address and address not in self._asked:
            self._asked.add(address)
            self._do(self._ask(address))

    async def _ask(self, address: str) -> None:
        began = time.monotonic()
        there = await _answers(address)
        self._asked.discard(address)
        if there:
            self._answers[address] = True
        elif address in self._answers and time.monotonic() - began < 2 * ANSWERS_WITHIN:  # or it was we who were late
            self._answers[address] = False


async def _answers(address: str) -> bool:
    try:
        async with asyncio.timeout(ANSWERS_WITHIN):
            _, writer = await asyncio.open_connection(address, NO_PORT)
        writer.close()
    except ConnectionRefusedError:
        return True
    except (OSError, TimeoutError):
        return False
    return True


class Verdict(Enum):
    """What a number says of its message."""

    NEXT = "next"
    KNOWN = "known"
    GAP = "gap"


class Deliveries:
    """The number of the last news (agent/news.py) of each agent. What counts is what the log holds: a controller that
    takes over learns from it which it has."""

    def __init__(self, ranks_per_host: int) -> None:
        self._ranks_per_host = ranks_per_host
        self._last: dict[Who, int] = {}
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

    def begins(self, who: Who, first: int) -> None:
        """The agent can tell again what it has told from number `first` on; what came before counts as told."""
        self._last[who] = max(self.last(who), first - 1)

    def last(self, who: Who) -> int:
        return self._last.get(who, 0)

    def take(self, who: Who, n: int) -> Verdict:
        """A message with this number has come. The next one is taken as written down."""
        last = self.last(who)
        if n != last + 1:
            return Verdict.KNOWN if n <= last else Verdict.GAP
        self._last[who] = n
        return Verdict.NEXT


class MissingRanks:
    """Ranks that are said to run, and have no process: each sign of life of an agent says how many it looks after.
    `patience` is for how many seconds they may be missing, longer than a lost word takes to be said again."""

    def __init__(self, patience: float) -> None:
        self._patience = patience
        self._since: dict[Spot, tuple[int, float]] = {}  # the attempt, and since when

    def says(self, replica: Replica, index: int, message: Mapping[str, Any], now: float) -> None:
        """An agent whose news have all come says that it lives, and how many ranks it has; it says None while it
        starts them."""
        ranks = message.get("ranks")
        there = ranks is None or ranks >= len(_expected(replica, index)) or message.get("attempt") != replica.attempt
        self._note(replica, index, there, now)

    def _note(self, replica: Replica, index: int, there: bool, now: float) -> None:
        spot = replica.id, index
        if there:
            self._since.pop(spot, None)
        elif self._since.get(spot, (0, 0.0))[0] != replica.attempt:
            self._since[spot] = replica.attempt, now

    def reset_timers(self) -> None:
        """That nobody was heard was our own doing."""
        self._since.clear()

    def find(self, replicas: Sequence[Replica], agents: Collection[Spot], now: float) -> Iterator[tuple[Replica, int]]:
        """Each replica that is said to run, with a rank that does not. `agents` are those that there are."""
        for replica in replicas:
            for index in range(len(replica.hosts)) if replica.state in RANKS_RUN else ():
                spot = replica.id, index
                if replica.hosts[index] in replica.unreachable:
                    continue
                if spot not in agents and _expected(replica, index):
                    self._note(replica, index, there=False, now=now)
                attempt, since = self._since.get(spot, (0, now))
                if attempt == replica.attempt and now - since > self._patience:
                    del self._since[spot]
                    yield replica, min(_expected(replica, index))
                    break


def _expected(replica: Replica, index: int) -> Collection[int]:
    """The ranks on this host that have not ended well."""
    first = index * replica.ranks_per_host
    ranks = range(first, first + replica.ranks_per_host)
    return set(ranks) - replica.done_ranks if replica.done_ranks else ranks


def gone(state: RunState, members: Collection[int]) -> list[int]:
    """The replicas whose attempt is over before its time, of those that are in quorums.

    Nobody is told in a run that is being stopped: there is nothing to go on with.
    """
    if state.stop or state.ended is not None:
        return []
    well = RANKS_RUN | {State.FINISHED, State.DONE}
    return [
        r.id
        for r in state.replicas
        if r.id in members and r.state not in well and (r.state, r.then) != (State.ENDING, State.DONE)
    ]


REPEAT = 2.0


def save_request(state: RunState, why: str, within: float) -> dict[str, Any]:
    """Returns the data of a SAVE_REQUESTED for the replicas whose ranks run now."""
    running, over = state.running, FINAL | {State.FINISHED}
    return {
        "id": secrets.token_hex(6),
        "why": why,
        "within": within,
        "attempts": {str(replica): attempt for replica, attempt in running.items()},
        "replicas": [r.id for r in state.replicas if r.state not in over and r.then not in over],
        "hosts": {str(replica): len(state.replicas[replica].hosts) for replica in running},
    }


class SaveRequests:
    """Asks the agents to save, again until all have answered: a message may be lost with a connection, and an agent
    that is asked twice does it once."""

    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._asked_at = float("-inf")

    def remind(self, state: RunState, now: float) -> None:
        """Ask those that have not answered, if it is time. A new save is asked for at once."""
        save = state.save
        if save is None:
            self._asked_at = float("-inf")
            return
        if now - self._asked_at < REPEAT:
            return
        self._asked_at = now
        for replica in {replica for replica, _ in save.hosts | save.ranks}:
            if save.asked(replica, state.running.get(replica, -1)):
                message = {"type": "save", "id": save.id, "attempt": save.attempts[replica]}
                self._peers.tell(state.replicas[replica], message)
