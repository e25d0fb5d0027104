"""Starts, monitors and restarts the nodes and processes of a mesh.

The user's failure handlers or `slurm_ft.mesh.decisions` choose each recovery, and this module executes it. It runs only
on the mesh's event loop.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import json
import signal
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from slurm_ft.core import known_errors
from slurm_ft.core.run_end import PEERS_FINISHED
from slurm_ft.errors import without_hints
from slurm_ft.launch.base import Ended, Launcher, StepHandle
from slurm_ft.mesh.actors.host_steps import HostStep, HostSteps, kill_step, monitor_heartbeats
from slurm_ft.mesh.actors.paths import worker_log
from slurm_ft.mesh.actors.recorder import MeshRecorder
from slurm_ft.mesh.actors.trainings import Trainings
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
from slurm_ft.mesh.decisions import Action, Decision, MeshLoss, decide, decide_from_handler
from slurm_ft.mesh.errors import MeshFailure, SupervisionError, TrainingFinished
from slurm_ft.mesh.extent import Region
from slurm_ft.mesh.lifetime.own_job import OwnJob
from slurm_ft.mesh.lifetime.tether import Tether
from slurm_ft.mesh.transport.framing import Header
from slurm_ft.mesh.values import log
from slurm_ft.util.aio import wait_for
from slurm_ft.util.files import read_log
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.own_python import own_python
from slurm_ft.util.processes import signal_name

CHECK_INTERVAL = 0.5
"""Seconds between heartbeat checks."""
PAUSE_THRESHOLD = 2.0
LOGGED_LINES = 3
HANDLER_TIMEOUT = 60.0
"""Seconds after which recovery continues without a failure handler's result."""
HANDLER_POLL_INTERVAL = 0.02
STATE_AFTER = {
    Action.LEAVE: ProcessState.HANDLED,
    Action.PROPAGATE: ProcessState.FAILED,
    Action.SHRINK: ProcessState.REMOVED,
}
"""The state of a process after each action that does not restart it."""


class ActorSupervisor:
    """Supervises the nodes of one mesh. `owner` may define a `__supervise__(failure)` handler."""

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
        self._id = mesh_id
        self._steps = HostSteps(launcher, f"mesh {mesh_state.name}")
        self._trainings = Trainings(mesh_state.replicas)
        self._owner = owner
        self._fault_hook = fault_hook
        self._killed_at_stop: list[str] = []
        self._recoveries = 0  # in progress
        self.handlers: list[Handler] = []
        self.finished_replicas: set[int] = set()
        """Those whose last `as_rank` block has finished a torchft training."""
        self.job: OwnJob | None = None
        self.stops_if_job_ends: Callable[[], Awaitable[bool]]
        """Asks Slurm. If the job is ending, it starts to stop the mesh and returns True."""

    def start(self, address: str) -> None:
        """Launches a host process on every node and starts monitoring heartbeats."""
        self.tether = Tether(address)
        for slot in self._state.slots:
            self._launch(slot)
        on_silent = partial(self._on_host_lost, silent=True)
        self._steps.spawn(
            monitor_heartbeats(
                lambda: self._state.slots, self._heartbeat_timeout, on_silent, CHECK_INTERVAL, PAUSE_THRESHOLD
            )
        )

    def _heartbeat_timeout(self, slot: MeshSlot) -> float | None:
        return self._state.policy.agent_timeout if slot.state is ProcessState.UP else None

    async def await_handlers(self, timeout: float) -> None:
        """A call fails before the handlers have run, and one of them may still accept the loss of its training."""
        deadline = time.monotonic() + timeout
        while self._recoveries and time.monotonic() < deadline:
            await asyncio.sleep(HANDLER_POLL_INTERVAL)

    async def stop(self, grace: float) -> None:
        """Stops all host processes and cancels any recovery in progress."""
        for slot in self._state.slots:
            if slot.peer:
                self._state.socket.send(slot.peer, {"k": "stop", "grace": grace})
        await asyncio.gather(*(self._wait_for_exit(slot, grace + 3.0) for slot in self._state.slots))
        await asyncio.gather(*self._steps.kill_tasks, return_exceptions=True)
        await self._steps.tasks.cancel_all()
        self.tether.close()
        if killed := "; ".join(self._killed_at_stop):
            hint = "their files may be incomplete, and `mesh.stop(grace=...)` waits longer"
            log.warning("mesh %s: killed busy processes after %g s (%s): %s", self._state.name, grace, hint, killed)

    async def _wait_for_exit(self, slot: MeshSlot, seconds: float) -> None:
        """Waits for a host process to exit. Kills its job step after `seconds`, or at once if it is not connected."""
        step = self._steps.current.get(slot.number)
        if step is not None and slot.peer:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await step.wait()
                    return
        await kill_step(step)

    # Messages from host processes.

    def on_hello(self, peer: bytes, header: Header) -> None:
        slot = self._state.slots[header["slot"]]
        if self._state.stopping or header["incarnation"] != slot.incarnation or slot.state in TERMINAL_STATES:
            self._state.socket.send(peer, {"k": "stop", "grace": 0.0})
            return
        slot.peer = peer
        slot.state = ProcessState.UP
        slot.last_seen = time.monotonic()

    def on_up(self, slot: MeshSlot, header: Header) -> None:
        process = self._state.process_at(slot, header["local"])
        if process.state in TERMINAL_STATES:
            self._state.send_command(process, "kill")
        elif process.incarnation == header["incarnation"] and process.state is not ProcessState.UP:
            self._state.failed.pop(process.index, None)  # first: a thread that sees UP may call at once
            process.state = ProcessState.UP
            process.pid = header["pid"]
            process.failure = None
            process.restart_requested = False  # its whole node may have been restarted instead
            self._history.started(self._state.rank_of(process)[0])
            self._router.on_up(process)

    def on_report(self, slot: MeshSlot, header: Header) -> None:
        """Handles a report of a process that is a rank (agentless_rank.py)."""
        process = self._state.process_at(slot, header["local"])
        if process.state is not ProcessState.UP:  # it belongs to an attempt that has failed
            return
        replica, _ = self._state.rank_of(process)
        report = header["report"]
        self._history.on_report(process, report)
        if report["type"] == "confirm":
            refusal = self._history.why_outdated(replica, self._trainings.peers(replica), report)
            self._state.send([process.index], {"k": "confirmed", "id": report["id"], "refusal": refusal})
        elif report["type"] == "rank_started":
            self._state.coupled.add(replica)
            self.finished_replicas.discard(replica)
            self._router.interruptions.on_entered(process, report["call"])
            self._trainings.entered(replica, report["lighthouse"])
            if replica in self._trainings.unfinished():
                self._stop_training(replica, PEERS_FINISHED)
        elif report["type"] == "rank_done":
            self._router.interruptions.on_left(process.index)
            if self._history.has_finished(replica):
                self._on_finished(replica)

    def _on_finished(self, replica: int) -> None:
        has_committed = self._history.has_committed(replica)
        if has_committed:
            self.finished_replicas.add(replica)
        self._state.coupled.discard(replica)
        self._trainings.finished(replica, has_committed, time.monotonic())
        self._steps.spawn(self._stop_replicas_left_behind())

    async def _stop_replicas_left_behind(self) -> None:
        while not self._state.stopping and (unfinished := self._trainings.unfinished()):
            for replica, finished_at in unfinished.items():
                if why := self._history.why_left_behind(replica, time.monotonic() - finished_at):
                    self._stop_training(replica, why)
            await asyncio.sleep(CHECK_INTERVAL)

    def _stop_training(self, replica: int, why: str) -> None:
        """Restarts the ranks of a replica, because one in a collective cannot be interrupted."""
        ranks = self._state.processes_of_replica(replica)
        if any(rank.state is not ProcessState.UP for rank in ranks):  # the others wait for it in `as_rank`
            return
        log.warning("mesh %s: replica %d is stopped: %s", self._state.name, replica, why)
        self._mark_lost(ranks[:1], why, "process", error=TrainingFinished)
        self._router.interruptions.dismiss(ranks)
        self._kill_and_restart(ranks[0])
        self._state.coupled.discard(replica)
        self._history.left_behind(replica, why)

    def on_died(self, slot: MeshSlot, header: Header) -> None:
        process = self._state.process_at(slot, header["local"])
        if self._state.stopping and header["overdue"]:
            self._killed_at_stop.append(f"{self._state.extent.point(process.index)} on {slot.host}")
        if self._state.stopping or process.incarnation != header["incarnation"] or process.state in TERMINAL_STATES:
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

    # Failures and recovery.

    def _mark_lost(
        self,
        lost: list[MeshProcess],
        cause: str,
        kind: str,
        code: int | None = None,
        error: LossError = SupervisionError,
    ) -> MeshFailure:
        """Fails the calls in flight to these processes of one node. Later calls wait for the recovery."""
        mesh_state = self._state
        first = lost[0]
        points = tuple(mesh_state.extent.point(process.index) for process in lost)
        host = mesh_state.slot_of(first).host
        log_file = str(worker_log(mesh_state.paths.root, first.index, first.incarnation))
        exit_status = {"signal": -code} if code and code < 0 else {"code": code}
        failure = MeshFailure(
            mesh_state.name, points, host, cause, kind=kind, incarnation=first.incarnation, log=log_file, **exit_status
        )
        replica, _ = mesh_state.rank_of(first)
        self._trainings.interrupted(replica)
        ranks = mesh_state.processes_of_replica(replica) if replica in mesh_state.coupled else []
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

    def _announce_loss(self, lost: list[MeshProcess]) -> None:
        """Takes processes of one replica. Collectives with them would otherwise wait for their timeout."""
        replica, _ = self._state.rank_of(lost[0])
        member = self._history.torchft_id(replica) if replica in self._state.coupled else None
        message = {"k": "lost", "indices": [process.index for process in lost], "member": member}
        self._state.send(range(self._state.extent.size), message)

    def _kill_and_restart(self, process: MeshProcess) -> None:
        """Takes a process that is marked as lost. Its restart costs no budget."""
        process.restart_requested = True
        self._state.send_command(process, "kill")
        self._steps.spawn(self._enforce_exit_timeout(process, process.incarnation))

    async def _enforce_exit_timeout(self, process: MeshProcess, incarnation: int) -> None:
        """A process that is stuck in the GPU driver survives SIGKILL."""
        timeout = self._state.policy.launch_timeout
        await asyncio.sleep(timeout)
        is_awaited = process.restart_requested and process.state is ProcessState.RECOVERING
        if is_awaited and process.incarnation == incarnation:
            self._on_host_lost(self._state.slot_of(process), f"a killed process has not exited within {timeout:g} s")

    def _on_host_lost(self, slot: MeshSlot, cause: str, silent: bool = False) -> None:
        if self._state.stopping or slot.state in (*TERMINAL_STATES, ProcessState.RECOVERING):
            return
        loss = MeshLoss(slot.number, None, silent, launch=slot.state is ProcessState.STARTING)
        slot.state = ProcessState.RECOVERING
        slot.peer = b""
        if alive := self._affected(loss):
            self._history.host_failed(slot, cause, time.monotonic() - slot.last_seen if silent else None)
            self._start_recovery(loss, self._supervise(loss, self._mark_lost(alive, cause, "host")))
        else:
            self._release_host(slot, ProcessState.REMOVED)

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
        """`output` is the end of the failed process's log."""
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
        if loss.launch and self.job:  # the first attempt to recover does not wait for Slurm
            loss = replace(loss, removed=await _ask_slurm(partial(self.job.has_lost, slot.host)))
        decision = await self._decide(loss, failure)
        if superseded():
            return
        failure.why = decision.why
        if decision.delay:  # even sleep(0) would let another recovery take the chosen spare node
            await asyncio.sleep(decision.delay)
        if not superseded():
            log.warning("mesh %s: %s: %s", self._state.name, decision.action, decision.why)
            if decision.action in STATE_AFTER:
                self._give_up(loss, decision.action)
            else:
                self._state.restarts.append(decision.record(time.monotonic(), loss))
                self._execute(loss, decision.action)

    def _affected(self, loss: MeshLoss) -> list[MeshProcess]:
        slot = self._state.slots[loss.slot]
        processes = self._state.processes_of(slot) if loss.index is None else [self._state.processes[loss.index]]
        return [process for process in processes if process.state is not ProcessState.REMOVED]

    async def _decide(self, loss: MeshLoss, failure: MeshFailure) -> Decision:
        """Consults the user's handlers (newest first), then the owner, then the restart policy."""
        mesh_state = self._state
        hook = getattr(self._owner, "__supervise__", None)
        for handler in [*reversed(self.handlers), *([hook] if hook is not None else [])]:
            result = await run_handler(handler, failure)
            decision = decide_from_handler(
                result, time.monotonic(), loss, mesh_state.restarts, mesh_state.policy, mesh_state.spare_count
            )
            if decision is not None:
                return decision
        return self._decide_by_policy(loss)

    def _decide_by_policy(self, loss: MeshLoss) -> Decision:
        mesh_state = self._state
        now = time.monotonic()
        replica = mesh_state.replica_of_slot(mesh_state.slots[loss.slot])
        if replica not in mesh_state.coupled:
            return decide(now, loss, mesh_state.restarts, mesh_state.policy, mesh_state.spare_count)
        # Chance decides which rank of a failing training exits first, so they share one budget.
        shared = [
            replace(past, slot=loss.slot, index=None if past.index is None else loss.index)
            for past in mesh_state.restarts
            if mesh_state.replica_of_slot(mesh_state.slots[past.slot]) == replica
        ]
        progressed = now - self._history.seconds_since_progress(replica)
        return decide(now, loss, shared, mesh_state.policy, mesh_state.spare_count, progressed)

    def _execute(self, loss: MeshLoss, action: Action) -> None:
        """Restarts a process or node. It does not charge the restart budget, so manual restarts use it too."""
        slot = self._state.slots[loss.slot]
        self._state.generation += 1
        if action is Action.RESTART and loss.index is not None and slot.state is ProcessState.UP:
            process = self._state.processes[loss.index]
            process.incarnation = self._state.generation
            self._state.send_command(process, "fork", incarnation=process.incarnation)
            self._steps.spawn(self._enforce_process_start_timeout(process, process.incarnation))
            return
        self._begin_incarnation(slot)
        if action is Action.REPLACE:
            if not self._state.spares:
                self._state.borrow_spares(1)
            spare = self._state.spares.pop(0)
            self._history.replaced(slot, spare)
            slot.host = spare
        old = self._steps.retire(slot.number, unreachable=action is Action.REPLACE)
        self._start_recovery(MeshLoss(slot.number), self._relaunch(slot, old))

    def _give_up(self, loss: MeshLoss, action: Action) -> None:
        state = STATE_AFTER[action]
        lost = self._affected(loss)
        affected = self._shrink_scope(loss) if action is Action.SHRINK else lost
        for process in affected:
            process.failure = process.failure or next((other.failure for other in lost if other.failure), None)
            if process.state is ProcessState.UP:
                self._state.send_command(process, "kill")
            if action is Action.PROPAGATE and process.failure is not None:
                self._state.failed[process.index] = process.failure  # before another thread sees the state
            process.state = state
            self._router.abandon(process)
        if affected and affected[0].failure is not None:
            self._history.given_up(affected[0].failure, affected[0])
        if affected and action is Action.SHRINK:  # it may have killed healthy processes
            self._announce_loss(affected)
        if action is Action.SHRINK:
            self._state.generation += 1
            for other in self._state.slots:
                gone = all(process.state is ProcessState.REMOVED for process in self._state.processes_of(other))
                if gone and other.state is ProcessState.RECOVERING:
                    self._release_host(other, ProcessState.REMOVED)
        if action is Action.PROPAGATE:
            failure = affected[0].failure
            assert failure is not None
            self._steps.spawn(run_handler(self._fault_hook, failure))
        else:  # only a handler chooses the other actions
            self._dismiss_interruption(self._state.slots[loss.slot])
        if loss.index is None:
            self._release_host(self._state.slots[loss.slot], state)

    def _dismiss_interruption(self, slot: MeshSlot) -> None:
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

    # Job steps.

    async def _enforce_process_start_timeout(self, process: MeshProcess, incarnation: int) -> None:
        await asyncio.sleep(self._state.policy.launch_timeout)
        if process.incarnation == incarnation and process.state is ProcessState.RECOVERING:
            self._state.send_command(process, "kill")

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

    async def _relaunch(self, slot: MeshSlot, old: StepHandle | None) -> None:
        await kill_step(old)
        if not self._state.stopping:
            self._launch(slot)

    def _launch(self, slot: MeshSlot) -> None:
        paths = self._state.paths
        number = slot.number
        incarnation = slot.incarnation
        name = f"sft-m{self._id}-h{number}-i{incarnation}"
        log_file = paths.root / "hosts" / f"{number}-{incarnation}.log"
        options = [f"--folder={paths.root}", f"--slot={number}", f"--incarnation={incarnation}"]
        argv = [
            *own_python(),
            "-m",
            "slurm_ft.mesh.actors.host",
            *options,
            f"--client={json.dumps(self.tether.client)}",
        ]
        slot.last_seen = time.monotonic()
        slot.state = ProcessState.STARTING
        self._history.launched(slot)

        def on_exit(ended: Ended) -> None:
            cause = f"{ended.what}{_last_line(log_file)}"
            if ended.code == 128 + signal.SIGTERM and not self._state.stopping:
                self._steps.spawn(self._on_step_terminated(slot, incarnation, cause))
            else:
                self._on_host_lost(slot, cause)

        request = HostStep(paths, name, (slot.host,), log_file, argv)
        if self._steps.launch(number, request, on_exit, on_error=partial(self._on_host_lost, slot)):
            self._steps.spawn(self._enforce_host_start_timeout(slot, incarnation))

    async def _on_step_terminated(self, slot: MeshSlot, incarnation: int, cause: str) -> None:
        """Slurm terminates all job steps when the job is cancelled or reaches its time limit. That is no failure."""
        if self.job and await _ask_slurm(self.job.is_preempted):
            cause = "Slurm has preempted the job and ended its job step"
        if not await self.stops_if_job_ends() and slot.incarnation == incarnation:
            self._on_host_lost(slot, cause)

    async def _enforce_host_start_timeout(self, slot: MeshSlot, incarnation: int) -> None:
        timeout = self._state.policy.launch_timeout
        await asyncio.sleep(timeout)
        late = any(
            process.state in (ProcessState.STARTING, ProcessState.RECOVERING)
            and process.incarnation == incarnation
            and (process.failure is None or process.failure.incarnation < incarnation)
            for process in self._state.processes_of(slot)
        )
        if slot.incarnation == incarnation and late:
            self._on_host_lost(slot, f"its workers did not start within {timeout:g} s")


async def _ask_slurm(question: Callable[[], bool]) -> bool:
    with contextlib.closing(IOThread("slurm-ft-mesh-job")) as thread:
        return await thread.do(question)


async def run_handler(handler: Handler, failure: MeshFailure) -> object:
    """Runs a user's handler in a new thread and returns its result, or None if it raises or times out."""
    future: concurrent.futures.Future[object] = concurrent.futures.Future()

    def run() -> None:
        result: object = None
        try:
            result = handler(failure)
        except Exception:
            log.exception("a failure handler raised an exception")
        future.set_result(result)

    threading.Thread(target=run, name="slurm-ft-handler", daemon=True).start()
    try:
        return await wait_for(asyncio.shield(asyncio.wrap_future(future)), HANDLER_TIMEOUT)
    except TimeoutError:
        log.error("a failure handler did not return within %g s", HANDLER_TIMEOUT)
        return None


def _last_line(file: Path) -> str:
    """Returns the last line of a host process's log, which usually explains its exit, as a message suffix."""
    lines = without_hints(read_log(file, 0)).strip().splitlines()
    return f": {lines[-1][:300]}" if lines else ""
