"""Executes the recoveries of a default mesh, and the restarts that its user requests."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine
from typing import Any

from slurm_ft.mesh.actors.host_launcher import HostLauncher, HostSteps
from slurm_ft.mesh.actors.losses import Losses, processes_in
from slurm_ft.mesh.actors.recorder import MeshRecorder
from slurm_ft.mesh.actors.transitions import Transitions
from slurm_ft.mesh.calls.router import CallRouter
from slurm_ft.mesh.calls.runtime import run_handler
from slurm_ft.mesh.calls.state import (
    TERMINAL_STATES,
    Handler,
    MeshProcess,
    MeshSlot,
    MeshState,
    ProcessState,
)
from slurm_ft.mesh.decisions import Action, MeshLoss
from slurm_ft.mesh.errors import MeshFailure
from slurm_ft.mesh.values import log

STATE_AFTER = {
    Action.LEAVE: ProcessState.HANDLED,
    Action.PROPAGATE: ProcessState.FAILED,
    Action.SHRINK: ProcessState.REMOVED,
}
"""The state of a process after each action that does not restart it."""
HANDLER_POLL_INTERVAL = 0.02


class Recoveries:
    """Restarts lost processes and nodes, or gives them up. It calls `fault_hook` with each propagated failure."""

    def __init__(
        self,
        mesh_state: MeshState,
        transitions: Transitions,
        losses: Losses,
        router: CallRouter,
        history: MeshRecorder,
        steps: HostSteps,
        hosts: HostLauncher,
        fault_hook: Handler,
    ) -> None:
        self._state = mesh_state
        self._transitions = transitions
        self._losses = losses
        self._router = router
        self._history = history
        self._steps = steps
        self._hosts = hosts
        self._fault_hook = fault_hook
        self._in_progress = 0

    def start(self, loss: MeshLoss, work: Coroutine[Any, Any, None]) -> None:
        """Runs a recovery task. If the task raises, propagates the failure so that no call waits forever."""
        self._in_progress += 1
        self._steps.spawn(self._run(loss, work))

    async def wait(self, timeout: float) -> None:
        """Waits up to `timeout` seconds until no task is in progress."""
        deadline = time.monotonic() + timeout
        while self._in_progress and time.monotonic() < deadline:
            await asyncio.sleep(HANDLER_POLL_INTERVAL)

    async def _run(self, loss: MeshLoss, work: Coroutine[Any, Any, None]) -> None:
        try:
            await work
        except Exception:
            log.exception("mesh %s: recovery failed with an internal slurm-ft error", self._state.name)
            self.give_up(loss, Action.PROPAGATE)
        self._in_progress -= 1

    # Restarting. The caller charges the restart budget.

    def restart_on_request(self, process: MeshProcess) -> None:
        """Restarts a process at the user's request, unless it or its node is already starting or recovering."""
        slot = self._state.slot_of(process)
        if slot.state in TERMINAL_STATES:
            for each in self._state.processes_of(slot):
                self._transitions.revive(each)
            self.restart(MeshLoss(slot.number), Action.RESTART_HOST)
        elif slot.state is ProcessState.UP and process.state is ProcessState.UP:
            # Mark the process as lost before it exits, so that new calls wait for its replacement.
            self._losses.mark([process], "restarted on request", "process")
            self._losses.accept(slot)
            self._losses.kill_for_restart(process)
        elif slot.state is ProcessState.UP and process.state in TERMINAL_STATES:
            self._transitions.revive(process)
            self.restart(MeshLoss(slot.number, process.index), Action.RESTART)

    def restart(self, loss: MeshLoss, action: Action) -> None:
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
        self.start(MeshLoss(slot.number), self._hosts.relaunch(slot, old))

    def _begin_incarnation(self, slot: MeshSlot) -> None:
        """Marks a node and all its processes as lost, and begins their next incarnation."""
        self._transitions.lose_host(slot)
        alive = processes_in(self._state, MeshLoss(slot.number))
        others = [process for process in alive if process.state is not ProcessState.RECOVERING]
        if others:
            self._losses.mark(others, "the node's job step is being restarted", "host")
        self._transitions.renew_host(slot, alive)

    # Giving up.

    def give_up(self, loss: MeshLoss, action: Action) -> None:
        """Puts what was lost in a terminal state, by one of the actions in `STATE_AFTER`."""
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
