"""Detects lost agents and unreachable nodes from missing heartbeats.

A TCP probe tells an unreachable node from a slow agent.

A node is probed when its agent misses two heartbeats or disconnects.
"""

from __future__ import annotations

import asyncio
import time

from slurm_ft.agent.network import PORTS
from slurm_ft.controller.agents import PROBE_AFTER, UNREACHABLE_TIMEOUT, AgentRecord, AgentRegistry
from slurm_ft.controller.loop import Supervisor
from slurm_ft.core import holders
from slurm_ft.core.event_data import AgentData, AgentFailureKind
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import RANKS_RUN, Replica, with_node_names
from slurm_ft.launch.clusters import backend_of
from slurm_ft.util.aio import Spawn

PROBE_TIMEOUT = 1.2
"""Seconds for one probe: enough for TCP to retransmit a lost SYN once."""
CLOSED_PORT = PORTS[-1]
"""A port that is almost always closed, from the range that must be reachable between the nodes of a run."""

RESPONSIVE_WINDOW = 4.0
"""An agent counts as responsive for this many seconds after a heartbeat."""
RECONNECT_TIMEOUT = 5.0
"""Seconds for an agent to reconnect after a failover or a partition. Agents redial after 3 s without a reply."""


class HostProber:
    """Probes nodes by connecting to a closed port.

    The kernel of a live node refuses the connection at once, however busy the node is. A node counts as unreachable
    only if it has responded before. Behind a firewall that drops the probes, only the heartbeat timeout applies.
    """

    def __init__(self, spawn: Spawn) -> None:
        self._spawn = spawn
        self._reachable = dict[str, bool]()
        self._probing = set[str]()
        self._missed = set[str]()

    def is_unreachable(self, address: str) -> bool:
        return self._reachable.get(address) is False

    def has_missed_probe(self, address: str) -> bool:
        """Returns whether the node has ever failed to respond, be it only because of a firewall."""
        return address in self._missed

    def probe(self, address: str) -> None:
        """Starts a probe in the background, unless one is already running for this address."""
        if address and address not in self._probing:
            self._probing.add(address)
            self._spawn(self._probe(address))

    async def _probe(self, address: str) -> None:
        began = time.monotonic()
        reachable = await _responds(address)
        self._probing.discard(address)
        if reachable:
            self._reachable[address] = True
        elif time.monotonic() - began < 2 * PROBE_TIMEOUT:  # else this process was paused
            self._missed.add(address)
            if address in self._reachable:
                self._reachable[address] = False


async def _responds(address: str) -> bool:
    try:
        async with asyncio.timeout(PROBE_TIMEOUT):
            _, writer = await asyncio.open_connection(address, CLOSED_PORT)
        writer.close()
    except ConnectionRefusedError:
        return True
    except (OSError, TimeoutError):
        return False
    return True


class LivenessMonitor:
    """Times out agents. With `can_probe`, an unreachable node is detected sooner than `agent_timeout`."""

    def __init__(
        self, spec: RunSpec, supervisor: Supervisor, agents: AgentRegistry, prober: HostProber, can_probe: bool
    ) -> None:
        self._spec = spec
        self._supervisor = supervisor
        self._agents = agents
        self.prober = prober
        self._can_probe = can_probe
        self.head_host = ""
        self._isolated_at = float("-inf")  # when most agents were last silent

    def is_connected(self) -> bool:
        """Returns whether at least half of the agents are responsive. If not, this node may be partitioned."""
        if backend_of(self._spec.cluster).is_one_machine:
            return True
        return self._half_are_responsive(time.monotonic(), RESPONSIVE_WINDOW)

    def _half_are_responsive(self, now: float, within: float) -> bool:
        state = self._supervisor.state
        return self._agents.half_are_responsive(now, within, self.head_host, () if state.array else state.host_jobs)

    def check(self, now: float) -> None:
        """Gives up the agents that have been silent for too long, and probes the nodes of other silent ones."""
        policy = self._spec.policy
        agent_timeout = policy.agent_timeout
        if not self.is_connected():  # if this node is the partitioned one, the agents need time to elect a new head
            agent_timeout += 2 * policy.head_timeout
        if self._can_probe and not self._half_are_responsive(now, PROBE_AFTER):
            self._isolated_at = now
        # When this node's network returns, the agents reconnect one by one.
        isolated = now - self._isolated_at < RECONNECT_TIMEOUT
        reconnecting = isolated and self._isolated_at < now
        for name, agent, silence in self._agents.silent(now, PROBE_AFTER):
            replica = self._supervisor.state.replicas[agent.replica]
            address = replica.addresses.get(agent.index, "")
            unreachable = self.prober.is_unreachable(address) or agent.host in replica.unreachable
            timeout = UNREACHABLE_TIMEOUT if unreachable and not isolated else agent_timeout
            if silence > timeout and not reconnecting:
                self._agents.drop(name)
                self._record_loss(replica, agent, silence, unreachable or self._may_be_cut_off(replica, address))
            elif self._can_probe:
                self.prober.probe(address)

    def _may_be_cut_off(self, replica: Replica, address: str) -> bool:
        """Returns whether a silent agent gets the benefit of the doubt, because its ranks have the newest state.

        The probes may be inconclusive: a new controller has not probed any node yet.
        """
        state = self._supervisor.state
        is_in_doubt = self._can_probe and self.prober.has_missed_probe(address)
        is_ending = bool(state.stop) or state.training_is_finished
        if not is_in_doubt or is_ending:
            return False
        missing = self._agents.missing
        silent = [agent.id for agent in state.replicas if not missing.isdisjoint(agent.hosts)]
        return holders.is_needed_as_donor(replica, state, leaving=silent)

    def lost_agents(self, replica_id: int) -> list[bool]:
        """Returns for each lost agent of the replica whether its node is unreachable."""
        replica = self._supervisor.state.replicas[replica_id]
        lost = []
        for index, address in replica.addresses.items():
            unreachable = self.prober.is_unreachable(address)
            if unreachable or replica.hosts[index] in replica.suspects:
                lost.append(unreachable)
        return lost

    def _record_loss(self, replica: Replica, agent: AgentRecord, silence: float, unreachable: bool) -> None:
        """Records a silent agent as unreachable or as lost.

        Ranks on an unreachable node may be healthy, but an agent that is silent on a reachable node has failed.
        """
        kind: AgentFailureKind = Kind.AGENT_LOST
        if unreachable and replica.state in RANKS_RUN:
            kind = Kind.AGENT_UNREACHABLE
        host = agent.host
        problem = f"{host} has been unreachable" if unreachable else f"no heartbeat from the agent on {host}"
        problem = with_node_names(problem, self._supervisor.state.nodes)
        origin: AgentData = {"step": agent.step, "index": agent.index, "host": host}
        if kind is Kind.AGENT_UNREACHABLE and self._agents.jit_states(replica):
            origin["survivors_armed"] = True
            self._agents.send_to_replica(replica, {"type": "early_jit"})
        self._supervisor.record(kind, agent.replica, **origin, what=f"{problem} for {silence:.0f} s", age=silence)
