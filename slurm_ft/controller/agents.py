"""The connected agents: their heartbeats, and the sequence numbers by which each report is recorded exactly once."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, KeysView
from dataclasses import dataclass
from enum import Enum

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.state import Replica, State
from slurm_ft.wire.channel import AgentServer
from slurm_ft.wire.protocol import Command, JitState, Shutdown

AgentKey = tuple[int, int, int]
"""Replica, job step and node index. Unlike a connection's name, it can be derived from the event log."""
Position = tuple[int, int]
"""Replica and node index."""

HELLO_RETRY = 1.0
"""Minimum seconds between two `Identify` commands to one agent. If one is lost, a later heartbeat triggers another."""
PROBE_AFTER = 1.8
"""Seconds without a heartbeat before the controller probes the agent's node."""
UNREACHABLE_TIMEOUT = 3.0
"""Seconds without a heartbeat before a node that fails the probe counts as unreachable. By then, the agent on a
partitioned node has fenced its ranks from the Lighthouse."""


@dataclass
class AgentRecord:
    """An agent that has sent its hello. Its silence is measured from `quiet_until`, in monotonic seconds."""

    replica: int
    step: int
    index: int
    host: str
    quiet_until: float
    jit: JitState = ""

    @property
    def key(self) -> AgentKey:
        return self.replica, self.step, self.index


class AgentRegistry:
    """The agents of a run by connection name. Operations on one replica do not scan the others."""

    def __init__(self, server: AgentServer, heartbeat_interval: float = 1.0) -> None:
        self._server = server
        self._slack = heartbeat_interval - 1.0  # the timeouts assume one heartbeat per second
        self.heartbeat_interval = heartbeat_interval
        self._agents: dict[bytes, AgentRecord] = {}
        self._names: dict[int, list[bytes]] = {}  # by replica
        self._expected: set[bytes] = set()  # the names of the placeholders
        self._departed = Counter[int]()  # the agents of each replica's job step that have exited as they were told to
        self._hello_requests: dict[bytes, float] = {}  # times of recent `Identify` commands
        self._quiet_from = float("-inf")  # lower bound of every `quiet_until`

    def get(self, name: bytes) -> AgentRecord | None:
        return self._agents.get(name)

    def of(self, replica: int) -> list[tuple[bytes, AgentRecord]]:
        return [(name, self._agents[name]) for name in self._names.get(replica, ())]

    def add(self, name: bytes, agent: AgentRecord) -> None:
        """Registers an agent, replacing any earlier agent or placeholder in the same position."""
        for other, existing in self.of(agent.replica):
            if other == name or existing.index == agent.index:
                self.drop(other)
        self._agents[name] = agent
        self._departed.pop(agent.replica, None)
        self._quiet_from = min(self._quiet_from, agent.quiet_until)
        self._names.setdefault(agent.replica, []).append(name)

    def expect(self, replica: Replica, suspect: str, silent_for: float) -> None:
        """Adds placeholders for a replica's agents. One on the node `suspect` starts with `silent_for` seconds of
        silence."""
        now = time.monotonic()
        for index in replica.addresses:
            name = b"expected.%d.%d" % (replica.id, index)
            host = replica.hosts[index]
            quiet_until = now - max(0.0, silent_for) if host == suspect else now + self._slack
            self.add(name, AgentRecord(replica.id, replica.step, index, host, quiet_until))
            self._expected.add(name)

    @property
    def names(self) -> KeysView[bytes]:
        return self._agents.keys()

    @property
    def connected(self) -> int:
        """The number of agents, excluding placeholders."""
        return len(self._agents) - len(self._expected)

    @property
    def missing(self) -> set[str]:
        """The nodes whose agents have not reconnected yet."""
        return {self._agents[name].host for name in self._expected}

    def expects_others(self, replica: int, index: int) -> bool:
        """Returns whether an agent of the replica other than this one has not reconnected yet."""
        return any(name in self._expected for name, agent in self.of(replica) if agent.index != index)

    @property
    def positions(self) -> set[Position]:
        return {(agent.replica, agent.index) for agent in self._agents.values()}

    def has_step(self, replica: int, step: int) -> bool:
        """Returns whether any agent of this job step is registered."""
        return any(agent.step == step for _, agent in self.of(replica))

    def jit_states(self, replica: Replica) -> set[JitState]:
        """Returns the states of the replica's agents that can write a just-in-time checkpoint, or are doing so."""
        return {agent.jit for _, agent in self.of(replica.id) if agent.step == replica.step} - {"", "listening"}

    def has_listeners(self, replica: Replica) -> bool:
        """Returns whether ranks of the replica want to be told before they are stopped."""
        return any(agent.jit == "listening" and agent.step == replica.step for _, agent in self.of(replica.id))

    def mark_seen(self, agent: AgentRecord, now: float) -> None:
        agent.quiet_until = now + self._slack

    def mark_all_seen(self, now: float) -> None:
        for agent in self._agents.values():
            self.mark_seen(agent, now)

    def mark_disconnected(self, name: bytes, now: float) -> None:
        """Backdates the agent's last heartbeat so that its node is probed at once. A live agent reconnects
        immediately."""
        if agent := self._agents.get(name):
            agent.quiet_until = min(agent.quiet_until, now - PROBE_AFTER)
            self._quiet_from = min(self._quiet_from, agent.quiet_until)

    def silent(self, now: float, longer_than: float) -> list[tuple[bytes, AgentRecord, float]]:
        """Returns the agents that have been silent for more than `longer_than` seconds, each with its silence."""
        if now - self._quiet_from <= longer_than:
            return []  # the common case, without a scan
        self._quiet_from = min((agent.quiet_until for agent in self._agents.values()), default=now)
        silences = ((name, agent, now - agent.quiet_until) for name, agent in self._agents.items())
        return [(name, agent, silence) for name, agent, silence in silences if silence > longer_than]

    def half_are_responsive(self, now: float, within: float, own_host: str, joined: Collection[str] = ()) -> bool:
        """Returns whether at most half of the agents have been silent for more than `within` seconds.

        Agents on `own_host` count as responsive, because no partition can separate them from the controller.
        So do those that have left a job step which is ending, or its last silent agent would outvote the head.
        Those on the nodes of `joined` jobs do not count: they elect no head, and often end all at once.
        """
        silent = sum(agent.host != own_host and agent.host not in joined for _, agent, _ in self.silent(now, within))
        if not silent:
            return True
        voters = sum(agent.host not in joined for agent in self._agents.values())
        departed = sum(count for replica, count in self._departed.items() if self._names[replica])
        return 2 * silent <= voters + departed

    def mark_departed(self, name: bytes) -> None:
        self._departed[self._agents[name].replica] += 1
        self.drop(name)

    def drop(self, name: bytes) -> None:
        if agent := self._agents.pop(name, None):
            self._names[agent.replica].remove(name)
            self._expected.discard(name)

    def drop_step(self, replica: int, step: int) -> None:
        for name, agent in self.of(replica):
            if agent.step == step:
                self.drop(name)

    def request_hello(self, name: bytes) -> None:
        """Asks an agent to identify itself and to resend its unacknowledged reports.

        This is rate-limited: a new controller may find many queued messages from one agent, and each request causes a
        full resend.
        """
        now = time.monotonic()
        while self._hello_requests:  # in the order of their times
            oldest = next(iter(self._hello_requests))
            if now - self._hello_requests[oldest] < HELLO_RETRY:
                break
            del self._hello_requests[oldest]
        if name not in self._hello_requests:
            self._hello_requests[name] = now
            self._server.send(name, {"type": "who"})

    def send(self, name: bytes, message: Command) -> None:
        self._server.send(name, message)

    def send_to_replica(self, replica: Replica, message: Command) -> bool:
        """Sends a command to all agents of the replica's current job step. Returns False if there are none."""
        names = [name for name, agent in self.of(replica.id) if agent.step == replica.step]
        for name in names:
            self._server.send(name, message)
        return bool(names)

    def send_to_host(self, replica: int, index: int, message: Command) -> bool:
        """Sends a command to the agent on one node of a replica. Returns False if there is none."""
        names = [name for name, agent in self.of(replica) if agent.index == index]
        for name in names:
            self._server.send(name, message)
        return bool(names)


def shutdown_command(replica: Replica, grace: float) -> Shutdown:
    """Returns the command that ends the replica's job step."""
    return {"type": "shutdown", "grace": grace, "run_ends": replica.then in (State.STOPPED, State.DONE)}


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
