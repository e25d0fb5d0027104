"""Asks Slurm why the run got a signal, and stops the run for a requeue if its job was preempted.

Slurm's signals do not tell a preemption from scancel, from an administrator or from the time limit:

    a preemption with GraceTime     SIGTERM to the job steps, but not to the batch script
    ... and send_user_signal        the job's --signal instead
    no grace time, or its end       SIGTERM to the job steps and the batch script, and SIGKILL after KillWait

But Slurm sets the job's PreemptTime before it sends any of them. Agents keep their ranks until they have the answer
(agent/sigterm.py).

Without a grace time, a batch shell that has neither `exec` nor a trap dies, and Slurm kills the controller with it. The
ranks then write only a just-in-time checkpoint, once their agents stop waiting for the answer.

SIGTERM to a single job step or rank restarts its replica. But a rank whose own handler answers such a signal with exit
code 0 counts as finished.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
from dataclasses import dataclass, field

from slurm_ft.controller.agents import AgentRegistry
from slurm_ft.controller.stopping import Stopper
from slurm_ft.core.events import Event, Kind
from slurm_ft.errors import SlurmFTError
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.slurm.views import Preemption, Unreachable
from slurm_ft.util.aio import Spawn

QUERY_TIMEOUT = 10.0
END_QUERY_TIMEOUT = 3.0
"""Seconds to wait for Slurm. Together they must be shorter than the agents' wait for the answer."""


@dataclass
class PreemptionCheck:
    """`job_id` is '' if the run is not a Slurm job. One query answers all agents that have asked before it began.

    If it finds a preemption, it also answers those that have asked since.
    """

    job_id: str
    agents: AgentRegistry
    stopper: Stopper
    spawn: Spawn
    _asking: set[bytes] = field(default_factory=set)  # the agents that wait for the next query
    _answering: set[bytes] = field(default_factory=set)  # and for the current one
    _is_wanted: bool = False
    _is_busy: bool = False
    _answered: asyncio.Event = field(default_factory=asyncio.Event)

    def on_signal(self) -> None:
        """Starts a query, or another one after the current one, which may have begun before the signal."""
        if not self.job_id:
            return
        self._is_wanted = True
        if not self._is_busy:
            self._is_busy = True
            self._answered.clear()
            self.spawn(self._run())

    def observe(self, event: Event) -> None:
        """SIGTERM kills an agent that is still starting, before it can ask."""
        if event.kind is Kind.STEP_EXITED and event.data.get("code") == 128 + signal.SIGTERM:
            self.on_signal()

    def on_agent_sigterm(self, name: bytes) -> None:
        if name not in self._answering:
            self._asking.add(name)
            self.on_signal()

    async def wait(self) -> None:
        """Waits for the answer, on which restarts and the run's exit code depend."""
        if self._is_busy:
            await self._answered.wait()

    async def _run(self) -> None:
        while self._is_wanted:
            self._is_wanted = False
            self._answering = self._asking
            self._asking = set()
            preemption = await self._find_preemption()
            if self.stopper.supervisor.state.ended is None:
                self.stopper.signal_explained(preemption)
                if preemption is not None:
                    self.stopper.preempted(preemption)
            if preemption is not None:  # two slow queries in a row would outlast the agents' wait
                self._answering |= self._asking
                self._asking = set()
            run_ends = await self._run_ends()
            for name in sorted(self._answering):
                keep_ranks = self._may_keep_ranks(name, preemption)
                self.agents.send(name, {"type": "sigterm", "keep_ranks": keep_ranks, "run_ends": run_ends})
            self._answering = set()
        self._is_busy = False
        self._answered.set()

    async def _find_preemption(self) -> Preemption | None:
        with contextlib.suppress(SlurmFTError):
            answer = await asyncio.to_thread(SlurmClient(timeout=QUERY_TIMEOUT).preemption, self.job_id)
            if not isinstance(answer, Unreachable):
                return answer
        # Slurm does not say. Only a grace time signals all agents and spares the head.
        has_only_hit_agents = bool(self._answering) and not self.stopper.supervisor.state.stop
        if has_only_hit_agents and self.agents.names <= self._answering | self._asking:
            self.stopper.supervisor.note(
                "all agents received SIGTERM and Slurm does not respond: assuming a preemption"
            )
            return Preemption(grace_ends=None)
        return self.stopper.preemption

    async def _run_ends(self) -> bool:
        """Slurm's signal may reach an agent before the head. That matters only to the actors of a Monarch job."""
        supervisor = self.stopper.supervisor
        if supervisor.state.roles and self._answering and not supervisor.state.stop:
            with contextlib.suppress(SlurmFTError):
                if await asyncio.to_thread(SlurmClient(timeout=END_QUERY_TIMEOUT).is_ending, self.job_id):
                    return True
        return bool(supervisor.state.stop)

    def _may_keep_ranks(self, name: bytes, preemption: Preemption | None) -> bool:
        """Once SIGKILL is on its way, a just-in-time checkpoint is safer than waiting for a step to end."""
        agent = self.agents.get(name)
        if preemption is None or agent is None:
            return False
        replica = self.stopper.supervisor.state.replicas[agent.replica]
        return not (preemption.is_killing and self.agents.jit_states(replica))
