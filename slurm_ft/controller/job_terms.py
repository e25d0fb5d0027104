"""Gathers what a job must know to check itself against the run (join/fit.py). It does nothing until a job asks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from slurm_ft.controller.agents import AgentRegistry
from slurm_ft.controller.loop import Supervisor
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import ACTIVE, State
from slurm_ft.health.software import rank_versions
from slurm_ft.launch.clusters import backend_of
from slurm_ft.util.aio import Spawn
from slurm_ft.wire.job_messages import JobTerms, Peer

PEERS = 3
"""Enough that one peer's bad link is not taken for the joining node's."""
ANSWER_TIMEOUT = 2.0


@dataclass
class TermsOffers:
    """Arguments named `name` identify a connection."""

    spec: RunSpec
    supervisor: Supervisor
    agents: AgentRegistry
    progress: Callable[[], RunProgress]
    spawn: Spawn
    _waiting: set[bytes] = field(default_factory=set)  # jobs
    _answers: dict[bytes, asyncio.Future[Peer]] = field(default_factory=dict)  # by agent
    _installed: dict[str, str | None] | None = None

    def offer(self, name: bytes) -> None:
        """Sends the terms to a job soon, if they are known. The job repeats its request."""
        self.agents.send(name, {"type": "job_orders"})  # it must not take the wait for a silent controller
        if not self._waiting:
            self.spawn(self._send_terms())
        self._waiting.add(name)

    def on_description(self, name: bytes, peer: Peer) -> None:
        if (answer := self._answers.get(name)) and not answer.done():
            answer.set_result(peer)

    async def _send_terms(self) -> None:
        versions = await self._versions()
        peers = await self._ask_peers()
        terms: JobTerms = {"versions": versions, "peers": peers, "uses_gloo": self.progress().uses_gloo}
        if self._are_complete(terms):
            for name in sorted(self._waiting):
                self.agents.send(name, {"type": "job_orders", "terms": terms})
        self._waiting.clear()

    async def _versions(self) -> dict[str, str | None]:
        """Prefers what the ranks have loaded, because the user may have upgraded their environment since."""
        if not self.progress().versions and self._installed is None:
            self._installed = await asyncio.to_thread(rank_versions, self.spec.replica)
        return self.progress().versions or self._installed or {}

    @property
    def _has_network(self) -> bool:
        return not backend_of(self.spec.cluster).is_one_machine

    async def _ask_peers(self) -> list[Peer]:
        """Asks each time, so that a job never probes an agent that has been gone for long."""
        names = self._choose_agents() if self._has_network else []
        self._answers = {name: asyncio.get_running_loop().create_future() for name in names}
        for name in names:
            self.agents.send(name, {"type": "describe"})
        if names:
            await asyncio.wait(self._answers.values(), timeout=ANSWER_TIMEOUT)
        return [answer.result() for answer in self._answers.values() if answer.done()]

    def _choose_agents(self) -> list[bytes]:
        """Prefers replicas that train, whose links work, and then different replicas."""
        ranked = [
            (replica.state is not State.TRAINING, agent.index, replica.id, name)
            for replica in self.supervisor.state.replicas
            for name, agent in self.agents.of(replica.id)
            if replica.state in ACTIVE
        ]
        return [name for *_, name in sorted(ranked)[:PEERS]]

    def _are_complete(self, terms: JobTerms) -> bool:
        """Returns False while a run that is starting has yet to tell something that could refuse a job."""
        is_any_active = any(replica.state in ACTIVE for replica in self.supervisor.state.replicas)
        if self._has_network and is_any_active and not terms["peers"]:
            return False
        # Most runs on GPUs use NCCL, but a job must not lose its place for a VNI that gloo would not need.
        may_need_vni = any(peer["traits"]["vni"] and not peer["traits"]["nccl_uses_tcp"] for peer in terms["peers"])
        return terms["uses_gloo"] is not None or not may_need_vni
