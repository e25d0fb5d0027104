"""Receives the news about a default mesh's nodes and processes, and decides how to recover from their failures.

A recovery has three steps:

1. losses.py fails the calls in flight.
2. `_supervise` obtains a decision from `RecoveryChooser`.
3. recoveries.py restarts what was lost, or gives it up.

transitions.py has the state machine. host_launcher.py runs the job steps, and rank_reports.py follows the processes
that train. Everything runs on the mesh's event loop.
"""

from __future__ import annotations

import asyncio
import signal
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

from slurm_ft.core import known_errors
from slurm_ft.launch.base import Launcher
from slurm_ft.mesh.actors.host_launcher import HostLauncher, HostSteps
from slurm_ft.mesh.actors.losses import Losses, processes_in
from slurm_ft.mesh.actors.rank_reports import RankReports
from slurm_ft.mesh.actors.recorder import MeshRecorder
from slurm_ft.mesh.actors.recoveries import STATE_AFTER, Recoveries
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
from slurm_ft.mesh.decisions import Action, Decision, MeshLoss, RestartRecord, decide, decide_from_handler
from slurm_ft.mesh.errors import MeshFailure, TrainingFinished
from slurm_ft.mesh.extent import Region
from slurm_ft.mesh.transport.framing import Header
from slurm_ft.mesh.values import log
from slurm_ft.util.processes import signal_name

LOGGED_LINES = 3


class _PendingRecovery:
    """A recovery that waits for its decision. Meanwhile, its processes may fail again, or be restarted or given up.

    When two failures overlap, the later one replaces the processes' failure, and only its recovery is executed.
    """

    def __init__(self, mesh_state: MeshState, loss: MeshLoss) -> None:
        self._state = mesh_state
        self._slot = mesh_state.slots[loss.slot]
        self._slot_incarnation = self._slot.incarnation
        self._processes = processes_in(mesh_state, loss)
        self._incarnations = [process.incarnation for process in self._processes]
        self._failures = [process.failure for process in self._processes]

    def is_superseded(self) -> bool:
        """Returns whether a stop, a restart or another failure has made this recovery obsolete."""
        if self._state.stopping or self._slot.incarnation != self._slot_incarnation:
            return True
        was_restarted = self._incarnations != [process.incarnation for process in self._processes]
        has_failed_again = self._failures != [process.failure for process in self._processes]
        is_needed = any(process.state is ProcessState.RECOVERING for process in self._processes)
        return was_restarted or has_failed_again or not is_needed


class RecoveryChooser:
    """Consults `handlers` (newest first), then the owner's `__supervise__`, and then the restart policy."""

    def __init__(self, mesh_state: MeshState, history: MeshRecorder, owner: object) -> None:
        self.handlers: list[Handler] = []
        self._state = mesh_state
        self._history = history
        self._owner = owner

    async def choose(self, loss: MeshLoss, failure: MeshFailure) -> Decision:
        """Returns the first decision. The mesh's state may change while a handler runs."""
        mesh_state = self._state
        for handler in self._handlers_in_order():
            result = await run_handler(handler, failure)
            decision = decide_from_handler(
                result, time.monotonic(), loss, mesh_state.restarts, mesh_state.policy, mesh_state.spare_count
            )
            if decision is not None:
                return decision
        return self._choose_by_policy(loss)

    def _handlers_in_order(self) -> list[Handler]:
        handlers = list(reversed(self.handlers))
        owners_handler = getattr(self._owner, "__supervise__", None)
        if owners_handler is not None:
            handlers.append(owners_handler)
        return handlers

    def _choose_by_policy(self, loss: MeshLoss) -> Decision:
        mesh_state = self._state
        now = time.monotonic()
        replica = self._replica_of(loss.slot)
        if replica not in mesh_state.coupled:
            return decide(now, loss, mesh_state.restarts, mesh_state.policy, mesh_state.spare_count)
        # Chance decides which rank of a failing training exits first, so they share one budget.
        shared = [_charge_to(loss, past) for past in mesh_state.restarts if self._replica_of(past.slot) == replica]
        progressed = now - self._history.seconds_since_progress(replica)
        return decide(now, loss, shared, mesh_state.policy, mesh_state.spare_count, progressed)

    def _replica_of(self, slot_number: int) -> int:
        return self._state.replica_of_slot(self._state.slots[slot_number])


def _charge_to(loss: MeshLoss, restart: RestartRecord) -> RestartRecord:
    """Returns an earlier restart as if it had been one of the process or node that has now failed."""
    index = None if restart.index is None else loss.index
    return replace(restart, slot=loss.slot, index=index)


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
        steps = HostSteps(launcher, f"mesh {mesh_state.name}")
        self._killed_at_stop: list[str] = []
        on_silent = partial(self._on_host_lost, silent=True)
        self.hosts = HostLauncher(mesh_state, history, mesh_id, steps, self._on_host_lost, on_silent)
        self.ranks = RankReports(mesh_state, router.interruptions, history, steps.tasks, self._stop_training)
        self.chooser = RecoveryChooser(mesh_state, history, owner)
        self._transitions = Transitions(mesh_state)
        self._losses = Losses(mesh_state, self._transitions, router, history, steps, self.ranks, self._on_host_lost)
        self._recoveries = Recoveries(
            mesh_state, self._transitions, self._losses, router, history, steps, self.hosts, fault_hook
        )

    async def await_handlers(self, timeout: float) -> None:
        """Waits up to `timeout` seconds for the recoveries in progress.

        A call fails before the handlers have run, and one of them may still accept the loss of its training.
        """
        await self._recoveries.wait(timeout)

    async def stop(self, grace: float) -> None:
        """Stops all host processes and cancels any recovery in progress."""
        await self.hosts.stop(grace)
        if killed := "; ".join(self._killed_at_stop):
            hint = "their files may be incomplete, and `mesh.stop(grace=...)` waits longer"
            log.warning("mesh %s: killed busy processes after %g s (%s): %s", self._state.name, grace, hint, killed)

    def restart(self, region: Region) -> None:
        """Restarts the processes of `region` at the user's request, including failed and removed ones."""
        for index in region:
            self._recoveries.restart_on_request(self._state.processes[index])

    # Messages from host processes.

    def on_hello(self, peer: bytes, header: Header) -> None:
        """Registers a host process that has connected, or stops it if it is no longer wanted."""
        slot = self._state.slots[header["slot"]]
        is_outdated = header["incarnation"] != slot.incarnation or slot.state in TERMINAL_STATES
        if self._state.stopping or is_outdated:
            self._state.socket.send(peer, {"k": "stop", "grace": 0.0})
            return
        self._transitions.connect_host(slot, peer)

    def on_up(self, slot: MeshSlot, header: Header) -> None:
        """Marks a worker that has started as up, or kills it if the mesh has given it up."""
        process = self._state.process_at(slot, header["local"])
        if process.state in TERMINAL_STATES:
            self._state.send_command(process, "kill")
        elif process.incarnation == header["incarnation"] and process.state is not ProcessState.UP:
            self._transitions.come_up(process, header["pid"])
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
        if self._transitions.is_killed_for_restart(process):
            self._transitions.reap(process)
            self._recoveries.restart(MeshLoss(slot.number, process.index), Action.RESTART)
        else:
            self._on_process_lost(slot, process, header["code"])

    # Losses.

    def _on_process_lost(self, slot: MeshSlot, process: MeshProcess, code: int) -> None:
        """Recovers from the exit of a worker. `code` is its exit code, or -N for signal N."""
        cause = f"killed by {signal_name(-code)}" if code < 0 else f"exited with code {code}"
        failure = self._losses.mark([process], cause, "process", code)
        output = "" if failure.signal == signal.SIGKILL else self._history.tail(Path(failure.log))
        is_gpu_error = known_errors.classify({"traceback": output}) == known_errors.GPU
        loss = MeshLoss(slot.number, process.index, gpu_error=is_gpu_error)
        self._history.process_failed(process, failure, output)
        self._recoveries.start(loss, self._supervise(loss, failure, output))

    def _stop_training(self, replica: int, why: str) -> None:
        """Ends a replica's training by restarting its ranks, because one in a collective cannot be interrupted."""
        ranks = self._state.processes_of_replica(replica)
        if any(rank.state is not ProcessState.UP for rank in ranks):  # the others wait for it in `as_rank`
            return
        log.warning("mesh %s: replica %d is stopped: %s", self._state.name, replica, why)
        self._losses.mark(ranks[:1], why, "process", error=TrainingFinished)
        self._router.interruptions.dismiss(ranks)
        self._losses.kill_for_restart(ranks[0])
        self.ranks.on_stopped(replica)
        self._history.left_behind(replica, why)

    def _on_host_lost(self, slot: MeshSlot, cause: str, silent: bool = False) -> None:
        """Recovers from the loss of a node. `silent` means that its heartbeats have timed out."""
        if self._state.stopping or slot.state in (*TERMINAL_STATES, ProcessState.RECOVERING):
            return
        loss = MeshLoss(slot.number, None, silent, launch=slot.state is ProcessState.STARTING)
        self._transitions.lose_host(slot)
        affected = processes_in(self._state, loss)
        if not affected:
            self._recoveries.release_host(slot, ProcessState.REMOVED)
            return
        silence = time.monotonic() - slot.last_seen if silent else None
        self._history.host_failed(slot, cause, silence)
        failure = self._losses.mark(affected, cause, "host")
        self._recoveries.start(loss, self._supervise(loss, failure))

    # Recovery.

    async def _supervise(self, loss: MeshLoss, failure: MeshFailure, output: str = "") -> None:
        """Chooses a recovery and executes it, unless another failure, a restart or a stop comes first.

        `output` is the end of the failed process's log.
        """
        recovery = _PendingRecovery(self._state, loss)
        log.warning("%s", failure.report())
        if last_lines := output.strip().splitlines()[-LOGGED_LINES:]:
            log.warning("%s ends with:\n  %s", failure.log, "\n  ".join(last_lines))
        if loss.launch:  # the first attempt to recover does not wait for Slurm
            loss = replace(loss, removed=await self.hosts.has_left_job(self._state.slots[loss.slot]))
        decision = await self.chooser.choose(loss, failure)
        if recovery.is_superseded():
            return
        failure.why = decision.why
        if decision.delay:  # even sleep(0) would let another recovery take the chosen spare node
            await asyncio.sleep(decision.delay)
        if recovery.is_superseded():
            return
        log.warning("mesh %s: %s: %s", self._state.name, decision.action, decision.why)
        if decision.action in STATE_AFTER:
            self._recoveries.give_up(loss, decision.action)
        else:
            self._state.restarts.append(decision.record(time.monotonic(), loss))
            self._recoveries.restart(loss, decision.action)
