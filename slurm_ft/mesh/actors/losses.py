"""Marks the processes of a default mesh as lost, which is the first step of every recovery and restart."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from slurm_ft.mesh.actors.host_launcher import HostSteps
from slurm_ft.mesh.actors.rank_reports import RankReports
from slurm_ft.mesh.actors.recorder import MeshRecorder
from slurm_ft.mesh.actors.transitions import Transitions
from slurm_ft.mesh.calls.router import CallRouter
from slurm_ft.mesh.calls.state import (
    LossError,
    MeshProcess,
    MeshSlot,
    MeshState,
    ProcessState,
)
from slurm_ft.mesh.decisions import MeshLoss
from slurm_ft.mesh.errors import MeshFailure, SupervisionError


def processes_in(mesh_state: MeshState, loss: MeshLoss) -> list[MeshProcess]:
    """Returns the processes of a loss that are still part of the mesh."""
    slot = mesh_state.slots[loss.slot]
    processes = mesh_state.processes_of(slot) if loss.index is None else [mesh_state.processes[loss.index]]
    return [process for process in processes if process.state is not ProcessState.REMOVED]


class Losses:
    """Tells the calls and the other workers of lost processes, and kills those that must restart.

    It calls `on_stuck` with the node of a killed process that does not exit, and with the cause.
    """

    def __init__(
        self,
        mesh_state: MeshState,
        transitions: Transitions,
        router: CallRouter,
        history: MeshRecorder,
        steps: HostSteps,
        ranks: RankReports,
        on_stuck: Callable[[MeshSlot, str], None],
    ) -> None:
        self._state = mesh_state
        self._transitions = transitions
        self._router = router
        self._history = history
        self._steps = steps
        self._ranks = ranks
        self._on_stuck = on_stuck

    def mark(
        self,
        lost: list[MeshProcess],
        cause: str,
        kind: str,
        code: int | None = None,
        error: LossError = SupervisionError,
    ) -> MeshFailure:
        """Fails the calls in flight to these processes of one node. Later calls wait for the recovery.

        The ranks of a training fail together, so this also kills the other ranks of their replica.
        """
        failure = self._describe_failure(lost, cause, kind, code)
        replica, _ = self._state.rank_of(lost[0])
        self._ranks.on_interrupted(replica)
        siblings = [process for process in self._training_ranks(replica) if process not in lost]
        for process in (*lost, *siblings):
            self._transitions.lose(process, failure)
            self._router.on_lost(process, failure, error)
        for process in siblings:
            self.kill_for_restart(process)
        self.announce([*lost, *siblings])
        return failure

    def _training_ranks(self, replica: int) -> list[MeshProcess]:
        """Returns the processes of a replica that are up, if it is in a training."""
        if replica not in self._state.coupled:
            return []
        return [process for process in self._state.processes_of_replica(replica) if process.state is ProcessState.UP]

    def _describe_failure(self, lost: list[MeshProcess], cause: str, kind: str, code: int | None) -> MeshFailure:
        """Returns the failure of these processes. `code` is an exit code, or -N for signal N."""
        mesh_state = self._state
        first = lost[0]
        points = tuple(mesh_state.extent.point(process.index) for process in lost)
        host = mesh_state.slot_of(first).host
        log_file = str(mesh_state.paths.worker_log(first.index, first.incarnation))
        exit_status = {"signal": -code} if code is not None and code < 0 else {"code": code}
        return MeshFailure(
            mesh_state.name, points, host, cause, kind=kind, incarnation=first.incarnation, log=log_file, **exit_status
        )

    def announce(self, lost: list[MeshProcess]) -> None:
        """Tells all workers that these processes of one replica are lost, so that no collective waits for them."""
        replica, _ = self._state.rank_of(lost[0])
        member = self._history.torchft_id(replica) if replica in self._state.coupled else None
        message = {"k": "lost", "indices": [process.index for process in lost], "member": member}
        self._state.send(range(self._state.extent.size), message)

    def kill_for_restart(self, process: MeshProcess) -> None:
        """Kills a process that is marked as lost. The supervisor then restarts it, at no cost to its budget."""
        self._transitions.kill_for_restart(process)
        self._state.send_command(process, "kill")
        self._steps.spawn(self._enforce_exit_timeout(process, process.incarnation))

    async def _enforce_exit_timeout(self, process: MeshProcess, incarnation: int) -> None:
        """Fails the node if a killed process does not exit. One that is stuck in the GPU driver survives SIGKILL."""
        timeout = self._state.policy.launch_timeout
        await asyncio.sleep(timeout)
        is_awaited = self._transitions.is_killed_for_restart(process) and process.state is ProcessState.RECOVERING
        if is_awaited and process.incarnation == incarnation:
            self._on_stuck(self._state.slot_of(process), f"a killed process has not exited within {timeout:g} s")

    def accept(self, slot: MeshSlot) -> None:
        """Records that the program has requested or accepted the interruption of this node's replica."""
        replica = self._state.replica_of_slot(slot)
        self._router.interruptions.dismiss(self._state.processes_of_replica(replica))
