"""Follows the states of a mesh's nodes and processes, and recovers from their failures.

A recovery has three steps. `_mark_lost` fails the calls in flight, `_supervise` obtains a decision from
recovery_chooser.py, and either `_execute` restarts what was lost or `_give_up` abandons it. host_launcher.py runs the
job steps, and rank_reports.py follows the processes that train. Everything runs on the mesh's event loop.
"""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Coroutine
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from slurm_ft.core import known_errors
from slurm_ft.launch.base import Launcher
from slurm_ft.mesh.actors.host_launcher import HostLauncher
from slurm_ft.mesh.actors.host_steps import HostSteps
from slurm_ft.mesh.actors.paths import worker_log
from slurm_ft.mesh.actors.rank_reports import RankReports
from slurm_ft.mesh.actors.recorder import MeshRecorder
from slurm_ft.mesh.actors.recovery_chooser import RecoveryChooser
from slurm_ft.mesh.calls.handlers import run_handler
from slurm_ft.mesh.calls.router import CallRouter
from slurm_ft.mesh.calls.state import (
    TERMINAL_STATES,
    Handler,
    LossError,
    MeshProcess,
    MeshSlot,
    MeshState,
    ProcessState,
)
from slurm_ft.mesh.decisions import Action, MeshLoss
from slurm_ft.mesh.errors import MeshFailure, SupervisionError, TrainingFinished
from slurm_ft.mesh.extent import Region
from slurm_ft.mesh.transport.framing import Header
from slurm_ft.mesh.values import log
from slurm_ft.util.processes import signal_name

LOGGED_LINES = 3
HANDLER_POLL_INTERVAL = 0.02
STATE_AFTER = {
    Action.LEAVE: ProcessState.HANDLED,
    Action.PROPAGATE: ProcessState.FAILED,
    Action.SHRINK: ProcessState.REMOVED,
}
"""The state of a process after each action that does not restart it."""


class ActorSupervisor:
    """Supervises the nodes of one mesh. `owner` may define a `__supervise__(failure)` handler.

    Attributes:
        hosts: Starts and stops the job step of each node.
        ranks: Handles the reports of the processes that train.
        chooser: Chooses the recovery from each failure.
    """

    def __init__(
        self,
        mesh_state: MeshState,
        router: CallRouter,
        history: MeshRecorder,
        mesh_id: str,
        launcher: Launcher,
        owner: object,
        fault_hook: Handler,
    ) -> None:
        self._state = mesh_state
        self._router = router
        self._history = history
        self._fault_hook = fault_hook
        self._steps = HostSteps(launcher, f"mesh {mesh_state.name}")
        self._killed_at_stop: list[str] = []
        self._recoveries = 0  # in progress
        on_silent = partial(self._on_host_lost, silent=True)
        self.hosts = HostLauncher(mesh_state, history, mesh_id, self._steps, self._on_host_lost, on_silent)
        self.ranks = RankReports(mesh_state, router.interruptions, history, self._steps.tasks, self._stop_training)
        self.chooser = RecoveryChooser(mesh_state, history, owner)

    async def await_handlers(self, timeout: float) -> None:
        """Waits up to `timeout` seconds for the recoveries in progress.

        A call fails before the handlers have run, and one of them may still accept the loss of its training.
        """
        deadline = time.monotonic() + timeout
        while self._recoveries and time.monotonic() < deadline:
            await asyncio.sleep(HANDLER_POLL_INTERVAL)

    async def stop(self, grace: float) -> None:
        """Stops all host processes and cancels any recovery in progress."""
        await self.hosts.stop(grace)
        if killed := "; ".join(self._killed_at_stop):
            hint = "their files may be incomplete, and `mesh.stop(grace=...)` waits longer"
            log.warning("mesh %s: killed busy processes after %g s (%s): %s", self._state.name, grace, hint, killed)

    # Messages from host processes.

    def on_hello(self, peer: bytes, header: Header) -> None:
        """Registers a host process that has connected, or stops it if it is no longer wanted."""
        slot = self._state.slots[header["slot"]]
        is_outdated = header["incarnation"] != slot.incarnation or slot.state in TERMINAL_STATES
        if self._state.stopping or is_outdated:
            self._state.socket.send(peer, {"k": "stop", "grace": 0.0})
            return
        slot.peer = peer
        slot.state = ProcessState.UP
        slot.last_seen = time.monotonic()

    def on_up(self, slot: MeshSlot, header: Header) -> None:
        """Marks a worker that has started as up, or kills it if the mesh has given it up."""
        process = self._state.process_at(slot, header["local"])
        if process.state in TERMINAL_STATES:
            self._state.send_command(process, "kill")
        elif process.incarnation == header["incarnation"] and process.state is not ProcessState.UP:
            self._state.failed.pop(process.index, None)  # first: a thread that sees UP may call at once
            process.state = ProcessState.UP
            process.pid = header["pid"]
            process.failure = None
            process.restart_requested = False  # its whole node may have been restarted instead
            replica, _ = self._state.rank_of(process)
            self._history.started(replica)
            self._router.on_up(process)

    def on_died(self, slot: MeshSlot, header: Header) -> None:
        """Restarts a worker that was killed on request, and recovers from any other exit."""
        process = self._state.process_at(slot, header["local"])
        if self._state.stopping:
            if header["overdue"]:
                self._killed_at_stop.append(f"{self._state.extent.point(process.index)} on {slot.host}")
            return
        if process.incarnation != header["incarnation"] or process.state in TERMINAL_STATES:
            return
        loss = MeshLoss(slot.number, process.index)
        if process.restart_requested:
            process.restart_requested = False
            self._execute(loss, Action.RESTART)
            return
        code = header["code"]
        cause = f"killed by {signal_name(-code)}" if code < 0 else f"exited with code {code}"
        failure = self._mark_lost([process], cause, "process", code)
        output = "" if failure.signal == signal.SIGKILL else self._history.tail(Path(failure.log))
        loss = replace(loss, gpu_error=known_errors.classify({"traceback": output}) == known_errors.GPU)
        self._history.process_failed(process, failure, output)
        self._start_recovery(loss, self._supervise(loss, failure, output))

    # Losses.

    def _stop_training(self, replica: int, why: str) -> None:
        """Ends a replica's training by restarting its ranks, because one in a collective cannot be interrupted."""
        ranks = self._state.processes_of_replica(replica)
        if any(rank.state is not ProcessState.UP for rank in ranks):  # the others wait for it in `as_rank`
            return
        log.warning("mesh %s: replica %d is stopped: %s", self._state.name, replica, why)
        self._mark_lost(ranks[:1], why, "process", error=TrainingFinished)
        self._router.interruptions.dismiss(ranks)
        self._kill_and_restart(ranks[0])
        self._state.coupled.discard(replica)
        self._history.left_behind(replica, why)

    def _mark_lost(
        self,
        lost: list[MeshProcess],
        cause: str,
        kind: str,
        code: int | None = None,
        error: LossError = SupervisionError,
    ) -> MeshFailure:
        """Fails the calls in flight to these processes of one node. Later calls wait for the recovery."""
        failure = self._describe_failure(lost, cause, kind, code)
        replica, _ = self._state.rank_of(lost[0])
        self.ranks.on_interrupted(replica)
        # The ranks of a training fail together.
        ranks = self._state.processes_of_replica(replica) if replica in self._state.coupled else []
        siblings = [process for process in ranks if process.state is ProcessState.UP and process not in lost]
        for process in (*lost, *siblings):
            process.state = ProcessState.RECOVERING
            process.failure = failure
            process.pid = 0
            process.restart_requested = False
            self._router.on_lost(process, failure, error)
        for process in siblings:
            self._kill_and_restart(process)
        self._announce_loss([*lost, *siblings])
        return failure

    def _describe_failure(self, lost: list[MeshProcess], cause: str, kind: str, code: int | None) -> MeshFailure:
        """Returns the failure of these processes. `code` is an exit code, or -N for signal N."""
        mesh_state = self._state
        first = lost[0]
        points = tuple(mesh_state.extent.point(process.index) for process in lost)
        host = mesh_state.slot_of(first).host
        log_file = str(worker_log(mesh_state.paths.root, first.index, first.incarnation))
        exit_status = {"signal": -code} if code is not None and code < 0 else {"code": code}
        return MeshFailure(
            mesh_state.name, points, host, cause, kind=kind, incarnation=first.incarnation, log=log_file, **exit_status
        )

    def _announce_loss(self, lost: list[MeshProcess]) -> None:
        """Tells all workers that these processes of one replica are lost, so that no collective waits for them."""
        replica, _ = self._state.rank_of(lost[0])
        member = self._history.torchft_id(replica) if replica in self._state.coupled else None
        message = {"k": "lost", "indices": [process.index for process in lost], "member": member}
        self._state.send(range(self._state.extent.size), message)

    def _kill_and_restart(self, process: MeshProcess) -> None:
        """Kills a process that is marked as lost. `on_died` then restarts it, at no cost to its budget."""
        process.restart_requested = True
        self._state.send_command(process, "kill")
        self._steps.spawn(self._enforce_exit_timeout(process, process.incarnation))

    async def _enforce_exit_timeout(self, process: MeshProcess, incarnation: int) -> None:
        """Fails the node if a killed process does not exit. One that is stuck in the GPU driver survives SIGKILL."""
        timeout = self._state.policy.launch_timeout
        await asyncio.sleep(timeout)
        is_awaited = process.restart_requested and process.state is ProcessState.RECOVERING
        if is_awaited and process.incarnation == incarnation:
            self._on_host_lost(self._state.slot_of(process), f"a killed process has not exited within {timeout:g} s")

    def _on_host_lost(self, slot: MeshSlot, cause: str, silent: bool = False) -> None:
        """Recovers from the loss of a node. `silent` means that its heartbeats have timed out."""
        if self._state.stopping or slot.state in (*TERMINAL_STATES, ProcessState.RECOVERING):
            return
        loss = MeshLoss(slot.number, None, silent, launch=slot.state is ProcessState.STARTING)
        slot.state = ProcessState.RECOVERING
        slot.peer = b""
        affected = self._affected(loss)
        if not affected:
            self._release_host(slot, ProcessState.REMOVED)
            return
        silence = time.monotonic() - slot.last_seen if silent else None
        self._history.host_failed(slot, cause, silence)
        failure = self._mark_lost(affected, cause, "host")
        self._start_recovery(loss, self._supervise(loss, failure))

    # Recovery.

    def _start_recovery(self, loss: MeshLoss, work: Coroutine[Any, Any, None]) -> None:
        """Runs a recovery task. If the task raises, propagates the failure so that no call waits forever."""

        async def guarded() -> None:
            try:
                await work
            except Exception:
                log.exception("mesh %s: recovery failed with an internal slurm-ft error", self._state.name)
                self._give_up(loss, Action.PROPAGATE)
            self._recoveries -= 1

        self._recoveries += 1
        self._steps.spawn(guarded())

    async def _supervise(self, loss: MeshLoss, failure: MeshFailure, output: str = "") -> None:
        """Chooses a recovery and executes it, unless another failure, a restart or a stop comes first.

        `output` is the end of the failed process's log.
        """
        slot = self._state.slots[loss.slot]
        affected = self._affected(loss)

        def incarnations() -> object:
            return [(process.incarnation, process.failure) for process in affected], slot.incarnation

        before = incarnations()

        def superseded() -> bool:
            recovering = any(process.state is ProcessState.RECOVERING for process in affected)
            return self._state.stopping or incarnations() != before or not recovering

        log.warning("%s", failure.report())
        if last_lines := output.strip().splitlines()[-LOGGED_LINES:]:
            log.warning("%s ends with:\n  %s", failure.log, "\n  ".join(last_lines))
        if loss.launch:  # the first attempt to recover does not wait for Slurm
            loss = replace(loss, removed=await self.hosts.has_left_job(slot))
        decision = await self.chooser.choose(loss, failure)
        if superseded():
            return
        failure.why = decision.why
        if decision.delay:  # even sleep(0) would let another recovery take the chosen spare node
            await asyncio.sleep(decision.delay)
        if superseded():
            return
        log.warning("mesh %s: %s: %s", self._state.name, decision.action, decision.why)
        if decision.action in STATE_AFTER:
            self._give_up(loss, decision.action)
        else:
            self._state.restarts.append(decision.record(time.monotonic(), loss))
            self._execute(loss, decision.action)

    def _affected(self, loss: MeshLoss) -> list[MeshProcess]:
        """Returns the processes of a loss that are still part of the mesh."""
        slot = self._state.slots[loss.slot]
        processes = self._state.processes_of(slot) if loss.index is None else [self._state.processes[loss.index]]
        return [process for process in processes if process.state is not ProcessState.REMOVED]

    def _execute(self, loss: MeshLoss, action: Action) -> None:
        """Restarts a process or node. It does not charge the restart budget, so manual restarts use it too."""
        slot = self._state.slots[loss.slot]
        self._state.generation += 1
        if action is Action.RESTART and loss.index is not None and slot.state is ProcessState.UP:
            self._restart_process(self._state.processes[loss.index])
        else:
            self._restart_host(slot, uses_spare=action is Action.REPLACE)

    def _restart_process(self, process: MeshProcess) -> None:
        process.incarnation = self._state.generation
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
        self._start_recovery(MeshLoss(slot.number), self.hosts.relaunch(slot, old))

    def _begin_incarnation(self, slot: MeshSlot) -> None:
        """Begins a new incarnation of a node, so that messages from its old processes are ignored."""
        slot.peer = b""
        slot.state = ProcessState.RECOVERING
        alive = self._affected(MeshLoss(slot.number))
        others = [process for process in alive if process.state is not ProcessState.RECOVERING]
        if others:
            self._mark_lost(others, "the node's job step is being restarted", "host")
        slot.incarnation = self._state.generation
        for process in alive:
            process.incarnation = slot.incarnation

    # Giving up.

    def _give_up(self, loss: MeshLoss, action: Action) -> None:
        """Executes one of the actions in `STATE_AFTER`, which restart nothing."""
        slot = self._state.slots[loss.slot]
        lost = self._affected(loss)
        affected = self._shrink_scope(loss) if action is Action.SHRINK else lost
        for process in affected:
            if process.failure is None:
                process.failure = _first_failure(lost)
            self._abandon(process, action)
        if affected and affected[0].failure is not None:
            self._history.given_up(affected[0].failure, affected[0])
        if action is Action.SHRINK:
            self._shrink(affected)
        if action is Action.PROPAGATE:
            failure = affected[0].failure
            assert failure is not None
            self._steps.spawn(run_handler(self._fault_hook, failure))
        else:  # only a handler chooses the other actions
            self._dismiss_interruption(slot)
        if loss.index is None:
            self._release_host(slot, STATE_AFTER[action])

    def _abandon(self, process: MeshProcess, action: Action) -> None:
        """Puts a process in its final state, and resolves the calls that wait for it."""
        if process.state is ProcessState.UP:
            self._state.send_command(process, "kill")
        if action is Action.PROPAGATE and process.failure is not None:
            self._state.failed[process.index] = process.failure  # before another thread sees the state
        process.state = STATE_AFTER[action]
        self._router.abandon(process)

    def _shrink(self, removed: list[MeshProcess]) -> None:
        """Announces the removal of these processes, and releases the failed nodes that have none left."""
        if removed:  # some of them may have been healthy
            self._announce_loss(removed)
        self._state.generation += 1
        for slot in self._state.slots:
            is_empty = all(process.state is ProcessState.REMOVED for process in self._state.processes_of(slot))
            if is_empty and slot.state is ProcessState.RECOVERING:
                self._release_host(slot, ProcessState.REMOVED)

    def _dismiss_interruption(self, slot: MeshSlot) -> None:
        """Records that the program has requested or accepted the interruption of this node's replica."""
        replica = self._state.replica_of_slot(slot)
        self._router.interruptions.dismiss(self._state.processes_of_replica(replica))

    def _release_host(self, slot: MeshSlot, state: ProcessState) -> None:
        slot.state = state
        slot.peer = b""
        self._steps.retire(slot.number, unreachable=True)

    def _shrink_scope(self, loss: MeshLoss) -> list[MeshProcess]:
        """Returns the processes that `Action.SHRINK` removes: a replica, a node or a single process."""
        mesh_state = self._state
        if mesh_state.replicas > 1:
            return mesh_state.processes_of_replica(mesh_state.replica_of_slot(mesh_state.slots[loss.slot]))
        if len(mesh_state.slots) > 1 or loss.index is None:
            return mesh_state.processes_of(mesh_state.slots[loss.slot])
        return [mesh_state.processes[loss.index]]

    # Restarts on request.

    def restart(self, region: Region) -> None:
        """Restarts the processes of `region` at the user's request, including failed and removed ones."""
        for process in [self._state.processes[index] for index in region]:
            slot = self._state.slot_of(process)
            if slot.state in TERMINAL_STATES:
                self._revive(self._state.processes_of(slot))
                self._execute(MeshLoss(slot.number), Action.RESTART_HOST)
            elif slot.state is ProcessState.UP and process.state is ProcessState.UP:
                # Mark the process as lost before it exits, so that new calls wait for its replacement.
                self._mark_lost([process], "restarted on request", "process")
                self._dismiss_interruption(slot)
                self._kill_and_restart(process)
            elif slot.state is ProcessState.UP and process.state in TERMINAL_STATES:
                self._revive([process])
                self._execute(MeshLoss(slot.number, process.index), Action.RESTART)

    def _revive(self, processes: list[MeshProcess]) -> None:
        for process in processes:
            self._state.failed.pop(process.index, None)
            process.state = ProcessState.RECOVERING


def _first_failure(processes: list[MeshProcess]) -> MeshFailure | None:
    for process in processes:
        if process.failure is not None:
            return process.failure
    return None
