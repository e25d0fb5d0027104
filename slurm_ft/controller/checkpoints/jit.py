"""Combines the nodes' reports of a just-in-time (JIT) checkpoint into one start and one end event.

The survivors of a failed agent are kept alive until they have written that checkpoint.

If a node is unreachable, the other nodes write at once. Training continues if the node returns within
`--reconnect-timeout`, unless a spare has replaced it or NCCL has reported an error.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Unpack

from slurm_ft.controller.agents import AgentRecord, AgentRegistry
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core.event_data import AgentFailure, JitState
from slurm_ft.core.events import Kind
from slurm_ft.core.srun_errors import NODE_FAILURE
from slurm_ft.core.state import RANKS_RUN, Replica, State
from slurm_ft.launch.base import Ended
from slurm_ft.wire.protocol import JitReport

POLL_INTERVAL = 0.02
JOIN_TIMEOUT = 10.0
"""Seconds after a node's failed write in which other armed nodes may still complete the checkpoint."""


class JitTracker:
    """Tracks each replica's JIT checkpoint.

    A checkpoint is complete as soon as one node says so, and has failed once no node can complete it.
    """

    def __init__(
        self, supervisor: Supervisor, agents: AgentRegistry, training: TrainingTracker, uses_keepers: Callable[[], bool]
    ) -> None:
        self._supervisor = supervisor
        self._agents = agents
        self._training = training
        self._errors: dict[int, str] = {}  # by replica
        self._reported_at: dict[int, float] = {}
        self.uses_keepers = uses_keepers
        """If so, a checkpoint counts as `in_memory` until write_behind.py has found it in storage."""

    def on_report(self, agent: AgentRecord, report: JitReport) -> None:
        replica = self._replica(agent.replica)
        result = report["result"]
        if report["attempt"] != replica.attempt:
            return
        agent.jit = report["state"]
        self._reported_at[replica.id] = time.monotonic()
        if (report["attempt"], report["round"]) > (replica.jit.attempt, replica.jit.round):
            self._errors.pop(replica.id, None)
            self._supervisor.record(Kind.JIT_STARTED, replica.id, attempt=report["attempt"], round=report["round"])
            if report["stopping"] and replica.state in RANKS_RUN:  # one agent got SIGTERM: the others take their shares
                self._agents.send_to_replica(replica, {"type": "jit"})
            replica = self._replica(replica.id)
        if result is None:
            return
        if result["error"] or result["step"] is None:
            if not self._errors.get(replica.id):  # the first error is the one to report
                self._errors[replica.id] = result["error"]
            self.check(replica.id)
        elif not replica.jit.complete or result["step"] > (replica.jit.step or 0):
            written = JitState(complete=True, step=result["step"], bytes=result["bytes"], seconds=result["seconds"])
            if self.uses_keepers():
                written["in_memory"] = True
            self._end(replica, **written)

    def check(self, number: int) -> None:
        """Records the failure of the replica's checkpoint if nobody is writing it any more."""
        replica = self._replica(number)
        if not replica.jit.writing or not self._agents.missing.isdisjoint(replica.hosts):
            return
        if not self._may_still_complete(replica):
            error = self._errors.pop(number, "the nodes that were writing it are lost")
            self._end(replica, complete=False, error=error)

    def _may_still_complete(self, replica: Replica) -> bool:
        """Returns whether a node is writing the checkpoint, or may soon begin to or report its result."""
        states = self._agents.jit_states(replica) if replica.jit.attempt == replica.attempt else set()
        reported_at = self._reported_at.setdefault(replica.id, time.monotonic())
        if "writing" in states:
            return True
        if time.monotonic() - reported_at >= JOIN_TIMEOUT:
            return False
        # A new controller has yet to receive the results that the agents resend.
        is_unreported = replica.id not in self._errors and self._agents.has_step(replica.id, replica.step)
        return bool(states) or is_unreported

    def check_all(self) -> None:
        for replica in self._supervisor.state.replicas:
            if replica.jit.writing:
                self.check(replica.id)

    async def protect_survivors(self, number: int, index: int, ended: Ended) -> None:
        """Handles the exit of one of a replica's agents. Returns when the others may be killed."""
        while self._agents.expects_others(number, index):  # a new controller does not know yet whether they can write
            await asyncio.sleep(POLL_INTERVAL)
        replica = self._replica(number)
        if not any(agent.jit for _, agent in self._agents.of(number) if agent.index != index):
            return
        for name, agent in self._agents.of(number):
            if agent.index == index:
                self._agents.drop(name)
        if replica.state in RANKS_RUN | {State.BROKEN, State.CLEARING}:
            self._training.sample(number, last=True)
            failure = AgentFailure(step=replica.step, index=index, host=replica.hosts[index], what=ended.what)
            if ended.evicted:
                failure |= {"evicted": True, "node": ended.node}
            failure["exited"] = not NODE_FAILURE.search(ended.what)
            self._supervisor.record(Kind.AGENT_LOST, number, **failure)
        while self._agents.jit_states(replica) or self._agents.has_listeners(replica):
            await asyncio.sleep(POLL_INTERVAL)

    def _replica(self, number: int) -> Replica:
        return self._supervisor.state.replicas[number]

    def _end(self, replica: Replica, **result: Unpack[JitState]) -> None:
        jit = replica.jit
        self._supervisor.record(Kind.JIT_ENDED, replica.id, attempt=jit.attempt, round=jit.round, **result)
