"""Executes the recoveries of a default mesh that restart nothing."""

from __future__ import annotations

from slurm_ft.mesh.actors.host_steps import HostSteps
from slurm_ft.mesh.actors.losses import Losses, processes_in
from slurm_ft.mesh.actors.recorder import MeshRecorder
from slurm_ft.mesh.actors.transitions import Transitions
from slurm_ft.mesh.calls.handlers import run_handler
from slurm_ft.mesh.calls.router import CallRouter
from slurm_ft.mesh.calls.state import (
    Handler,
    MeshProcess,
    MeshSlot,
    MeshState,
    ProcessState,
)
from slurm_ft.mesh.decisions import Action, MeshLoss
from slurm_ft.mesh.errors import MeshFailure

STATE_AFTER = {
    Action.LEAVE: ProcessState.HANDLED,
    Action.PROPAGATE: ProcessState.FAILED,
    Action.SHRINK: ProcessState.REMOVED,
}
"""The state of a process after each action that does not restart it."""


class GivingUp:
    """Puts lost processes and nodes in a terminal state. It calls `fault_hook` with each propagated failure."""

    def __init__(
        self,
        mesh_state: MeshState,
        transitions: Transitions,
        losses: Losses,
        router: CallRouter,
        history: MeshRecorder,
        steps: HostSteps,
        fault_hook: Handler,
    ) -> None:
        self._state = mesh_state
        self._transitions = transitions
        self._losses = losses
        self._router = router
        self._history = history
        self._steps = steps
        self._fault_hook = fault_hook

    def execute(self, loss: MeshLoss, action: Action) -> None:
        """Executes one of the actions in `STATE_AFTER`."""
        slot = self._state.slots[loss.slot]
        lost = processes_in(self._state, loss)
        affected = self._shrink_scope(loss) if action is Action.SHRINK else lost
        for process in affected:
            self._abandon(process, STATE_AFTER[action], _first_failure(lost))
        if affected and affected[0].failure is not None:
            self._history.given_up(affected[0].failure, affected[0])
        if action is Action.SHRINK:
            self._shrink(affected)
        if action is Action.PROPAGATE:
            failure = affected[0].failure
            assert failure is not None
            self._steps.spawn(run_handler(self._fault_hook, failure))
        else:  # only a handler chooses the other actions
            self._losses.accept(slot)
        if loss.index is None:
            self.release_host(slot, STATE_AFTER[action])

    def release_host(self, slot: MeshSlot, state: ProcessState) -> None:
        """Puts a node in a terminal state, and kills its job step."""
        self._transitions.release_host(slot, state)
        self._steps.retire(slot.number, unreachable=True)

    def _abandon(self, process: MeshProcess, state: ProcessState, failure: MeshFailure | None) -> None:
        """Puts a process in its final state, and resolves the calls that wait for it."""
        if process.state is ProcessState.UP:
            self._state.send_command(process, "kill")
        self._transitions.abandon(process, state, failure)
        self._router.abandon(process)

    def _shrink(self, removed: list[MeshProcess]) -> None:
        """Announces the removal of these processes, and releases the failed nodes that have none left."""
        if removed:  # some of them may have been healthy
            self._losses.announce(removed)
        self._state.generation += 1
        for slot in self._state.slots:
            is_empty = all(process.state is ProcessState.REMOVED for process in self._state.processes_of(slot))
            if is_empty and slot.state is ProcessState.RECOVERING:
                self.release_host(slot, ProcessState.REMOVED)

    def _shrink_scope(self, loss: MeshLoss) -> list[MeshProcess]:
        """Returns the processes that `Action.SHRINK` removes: a replica, a node or a single process."""
        mesh_state = self._state
        if mesh_state.replicas > 1:
            return mesh_state.processes_of_replica(mesh_state.replica_of_slot(mesh_state.slots[loss.slot]))
        if len(mesh_state.slots) > 1 or loss.index is None:
            return mesh_state.processes_of(mesh_state.slots[loss.slot])
        return [mesh_state.processes[loss.index]]


def _first_failure(processes: list[MeshProcess]) -> MeshFailure | None:
    for process in processes:
        if process.failure is not None:
            return process.failure
    return None
