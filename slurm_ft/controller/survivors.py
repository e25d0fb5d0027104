"""Notifies the surviving replicas of a failed one, so that they abort their collectives with it."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Collection
from dataclasses import dataclass

from slurm_ft.controller.agents import AgentRegistry
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core.events import Kind
from slurm_ft.core.move_state import Method
from slurm_ft.core.reasons import Reason
from slurm_ft.core.state import RANKS_RUN, Replica, RunState, State
from slurm_ft.util.aio import Spawn
from slurm_ft.wire import protocol

BATCH_SIZE = 50
BATCH_PAUSE = 0.001
REQUEST_LIFETIME = 60.0
"""Seconds after a failure in which the Lighthouse may still answer the dead replica's request, with a wide margin."""
REPORT_TIMEOUT = 3.0
"""Seconds within which all live members report a new quorum, once one of them has."""


@dataclass
class _Loss:
    """A failed member. `returned_in` is the first quorum of a later attempt that has the same ID."""

    at: float
    returned_in: float = math.inf


def failed_members(state: RunState, members: Collection[int]) -> list[int]:
    """Returns the quorum `members` whose attempt has ended prematurely.

    While the run is stopping, the survivors only continue until they have saved.
    """
    if state.stop and state.save:
        members = set(members) - state.left
    elif state.stop or state.ended is not None:
        members = state.cut_off.intersection(members)
    return [replica.id for replica in state.replicas if replica.id in members and not _runs_or_is_done(replica)]


def _runs_or_is_done(replica: Replica) -> bool:
    if replica.state is State.ENDING:
        return replica.then is State.DONE
    return replica.state in RANKS_RUN | {State.FINISHED, State.DONE}


def _has_left_as_planned(state: RunState, replica: int) -> bool:
    """Returns whether the replica was stopped between two sync steps, to move or to leave with its job."""
    stopped = state.replicas[replica]
    if stopped.reason_code is Reason.LEAVE and stopped.failure is None:
        return stopped.paused_step is not None
    move = state.moves.current
    if move is None or move.replica != replica:
        return False
    return move.stopped and move.method is Method.PEERS and stopped.failure is None


class SurvivorNotifier:
    """Sends `abort` commands for the quorum members that have failed or become unreachable."""

    def __init__(self, supervisor: Supervisor, agents: AgentRegistry, training: TrainingTracker, spawn: Spawn) -> None:
        self._supervisor = supervisor
        self._agents = agents
        self._training = training
        self._spawn = spawn
        self._unreachable: set[int] = set()  # unreachable replicas that the survivors already know of
        self._losses: dict[str, _Loss] = {}  # by torchft replica ID
        self._quorums: dict[int, int] = {}  # the latest of each replica, which its heartbeats repeat

    def notify(self) -> None:
        """Announces the replicas that have failed or become unreachable since the last call."""
        state = self._supervisor.state
        members = self._training.progress.members
        for replica in failed_members(state, members):
            self._training.progress.of(replica).member = None  # so that it is announced only once
            if _has_left_as_planned(state, replica):
                continue  # it is in no collective, and an abort could hit a peer that is still finishing the last one
            self._losses[members[replica]] = _Loss(time.monotonic())
            self._spawn(self._send_aborts(replica, members[replica], list(state.running)))
        unreachable = {
            replica for replica in state.running if replica in members and state.replicas[replica].unreachable
        }
        for replica in unreachable - self._unreachable:
            survivors = [other for other in state.running if other not in unreachable]
            self._spawn(self._send_aborts(replica, members[replica], survivors, may_return=True))
        self._unreachable = unreachable

    def on_quorum(self, replica: int, quorum_id: int | None) -> None:
        """Schedules another abort for a replica's new quorum, in case that contains a dead member.

        A request for a quorum outlives its sender, so a replica can become a member after its failure was announced.

        The ranks cannot tell the dead attempt from the next, which has the same ID. But only a live attempt reports
        the quorum.
        """
        if quorum_id is None or self._quorums.get(replica) == quorum_id:
            return
        self._quorums[replica] = quorum_id
        now = time.monotonic()
        self._losses = {member: loss for member, loss in self._losses.items() if now - loss.at < REQUEST_LIFETIME}
        if not self._losses:
            return
        own_id = self._training.progress.of(replica).member
        if own_id in self._losses:  # this is a new attempt of a lost member
            own_loss = self._losses[own_id]
            own_loss.returned_in = min(own_loss.returned_in, quorum_id)
        self._spawn(self._abort_dead_members(replica, quorum_id, dict(self._losses)))

    async def _abort_dead_members(self, survivor: int, quorum_id: int, losses: dict[str, _Loss]) -> None:
        """Waits for the reports of a quorum, then sends an abort for each lost member that had not rejoined by then."""
        await asyncio.sleep(REPORT_TIMEOUT)
        for member, loss in losses.items():
            if loss.returned_in > quorum_id:
                command = protocol.Abort(type="abort", member=member, quorum_id=quorum_id)
                self._agents.send_to_replica(self._supervisor.state.replicas[survivor], command)

    async def _send_aborts(self, lost: int, member: str, survivors: list[int], **extra: bool) -> None:
        """Tells the survivors to abort their collectives with `member`, and records which were told.

        Sends in batches, so that notifying a thousand replicas does not delay the restart of the failed replica.
        """
        command = protocol.Abort(type="abort", member=member)
        notified = list[int]()
        for start in range(0, len(survivors), BATCH_SIZE):
            await asyncio.sleep(BATCH_PAUSE)
            replicas = self._supervisor.state.replicas
            for survivor in survivors[start : start + BATCH_SIZE]:
                if self._agents.send_to_replica(replicas[survivor], command):
                    notified.append(survivor)
        self._supervisor.record(Kind.SURVIVORS_TOLD, lost, member=member, told=notified, **extra)
