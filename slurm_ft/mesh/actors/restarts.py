"""Restarts the processes and nodes of a default mesh, after a failure or on request."""

from __future__ import annotations

import asyncio

from slurm_ft.mesh.actors.host_launcher import HostLauncher
from slurm_ft.mesh.actors.host_steps import HostSteps
from slurm_ft.mesh.actors.losses import Losses, processes_in
from slurm_ft.mesh.actors.recorder import MeshRecorder
from slurm_ft.mesh.actors.recoveries import RecoveryTasks
from slurm_ft.mesh.actors.transitions import Transitions
from slurm_ft.mesh.calls.state import (
    TERMINAL_STATES,
    MeshProcess,
    MeshSlot,
    MeshState,
    ProcessState,
)
from slurm_ft.mesh.decisions import Action, MeshLoss


class Restarts:
    """Starts new incarnations of processes and nodes. It does not charge the restart budget."""

    def __init__(
        self,
        mesh_state: MeshState,
        transitions: Transitions,
        losses: Losses,
        history: MeshRecorder,
        steps: HostSteps,
        hosts: HostLauncher,
        recoveries: RecoveryTasks,
    ) -> None:
        self._state = mesh_state
        self._transitions = transitions
        self._losses = losses
        self._history = history
        self._steps = steps
        self._hosts = hosts
        self._recoveries = recoveries

    def on_request(self, process: MeshProcess) -> None:
        """Restarts a process at the user's request, unless it or its node is already starting or recovering."""
        slot = self._state.slot_of(process)
        if slot.state in TERMINAL_STATES:
            for each in self._state.processes_of(slot):
                self._transitions.revive(each)
            self.execute(MeshLoss(slot.number), Action.RESTART_HOST)
        elif slot.state is ProcessState.UP and process.state is ProcessState.UP:
            # Mark the process as lost before it exits, so that new calls wait for its replacement.
            self._losses.mark([process], "restarted on request", "process")
            self._losses.accept(slot)
            self._losses.kill_for_restart(process)
        elif slot.state is ProcessState.UP and process.state in TERMINAL_STATES:
            self._transitions.revive(process)
            self.execute(MeshLoss(slot.number, process.index), Action.RESTART)

    def execute(self, loss: MeshLoss, action: Action) -> None:
        """Restarts a lost process, or its whole node if the action or the node's state requires that."""
        slot = self._state.slots[loss.slot]
        self._state.generation += 1
        if action is Action.RESTART and loss.index is not None and slot.state is ProcessState.UP:
            self._restart_process(self._state.processes[loss.index])
        else:
            self._restart_host(slot, uses_spare=action is Action.REPLACE)

    def _restart_process(self, process: MeshProcess) -> None:
        self._transitions.fork(process)
        self._state.send_command(process, "fork", incarnation=process.incarnation)
        self._steps.spawn(self._enforce_process_start_timeout(process, process.incarnation))

    async def _enforce_process_start_timeout(self, process: MeshProcess, incarnation: int) -> None:
        await asyncio.sleep(self._state.policy.launch_timeout)
        if process.incarnation == incarnation and process.state is ProcessState.RECOVERING:
            self._state.send_command(process, "kill")

    def _restart_host(self, slot: MeshSlot, uses_spare: bool) -> None:
        self._begin_incarnation(slot)
        if uses_spare:
            spare = self._state.take_spare()
            self._history.replaced(slot, spare)
            slot.host = spare
        old = self._steps.retire(slot.number, unreachable=uses_spare)
        self._recoveries.start(MeshLoss(slot.number), self._hosts.relaunch(slot, old))

    def _begin_incarnation(self, slot: MeshSlot) -> None:
        """Marks a node and all its processes as lost, and begins their next incarnation."""
        self._transitions.lose_host(slot)
        alive = processes_in(self._state, MeshLoss(slot.number))
        others = [process for process in alive if process.state is not ProcessState.RECOVERING]
        if others:
            self._losses.mark(others, "the node's job step is being restarted", "host")
        self._transitions.renew_host(slot, alive)
