"""Hosts and processes: started, watched, and repaired when they are lost.

`slurm_ft.mesh.decisions` says what is to be done about a loss, after the owner's handlers were asked;
this does it. Used in the mesh's loop only.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import sys
import threading
import time
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

from slurm_ft.errors import LaunchError
from slurm_ft.launch.base import Launcher, StepHandle
from slurm_ft.mesh.decisions import Action, Decision, Loss, decide, follow
from slurm_ft.mesh.errors import MeshFailure
from slurm_ft.mesh.extent import Region
from slurm_ft.mesh.framing import Header
from slurm_ft.mesh.host_step import HostStep, worker_log
from slurm_ft.mesh.router import Switchboard
from slurm_ft.mesh.state import GIVEN_UP, Crew, Handler, MeshProcess, MeshSlot, ProcessState
from slurm_ft.mesh.values import log
from slurm_ft.processes import signal_name

LOOK = 0.5
"""Seconds between two looks for hosts that fell silent."""
HANDLER_WITHIN = 60.0
"""Seconds that a handler of failures may take before the ladder is climbed without its answer."""
STEP_ENDS_WITHIN = 15.0
AFTER = {Action.LEAVE: ProcessState.LEFT, Action.PROPAGATE: ProcessState.FAILED, Action.SHRINK: ProcessState.OUT}
"""What becomes of a process that is not repaired."""


class Repairs:
    """The hosts of one mesh. `owner` may have a `__supervise__(failure)`."""

    def __init__(
        self,
        crew: Crew,
        switchboard: Switchboard,
        mesh_id: str,
        launcher: Launcher,
        owner: object,
        fault_hook: Handler,
    ) -> None:
        self._crew, self._switchboard = crew, switchboard
        self._id, self._launcher, self._owner, self._fault_hook = mesh_id, launcher, owner, fault_hook
        self.handlers: list[Handler] = []
        self._tasks: set[asyncio.Task[Any]] = set()
        self._ending: set[asyncio.Task[None]] = set()

    def start(self) -> None:
        """Launch all hosts."""
        for slot in self._crew.slots:
            self._launch(slot)
        self._spawn(self._watch())

    async def stop(self, grace: float) -> None:
        """End all hosts, and whatever is being done about them."""
        for slot in self._crew.slots:
            if slot.peer:
                self._crew.end.send(slot.peer, {"k": "stop", "grace": grace})
        await asyncio.gather(*(_ended(slot, grace + 3.0) for slot in self._crew.slots))
        await asyncio.gather(*self._ending, return_exceptions=True)
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _spawn(self, coroutine: Coroutine[Any, Any, object]) -> None:
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._task_done)

    def _task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("mesh %s: a fault of slurm-ft itself", self._crew.name, exc_info=error)

    # What hosts tell.

    def hello(self, peer: bytes, header: Header) -> None:
        slot = self._crew.slots[header["slot"]]
        if self._crew.stopping or header["incarnation"] != slot.incarnation or slot.state in GIVEN_UP:
            self._crew.end.send(peer, {"k": "stop", "grace": 0.0})
            return
        slot.peer, slot.state, slot.seen = peer, ProcessState.UP, time.monotonic()

    def up(self, slot: MeshSlot, header: Header) -> None:
        process = self._crew.at(slot, header["local"])
        if process.state in GIVEN_UP:
            self._crew.order(process, "kill")
        elif process.incarnation == header["incarnation"] and process.state is not ProcessState.UP:
            self._crew.failed.pop(process.index, None)  # who sees that it is up may call it at once
            process.state, process.pid, process.failure = ProcessState.UP, header["pid"], None
            self._switchboard.up(process)

    def died(self, slot: MeshSlot, header: Header) -> None:
        process = self._crew.at(slot, header["local"])
        if self._crew.stopping or process.incarnation != header["incarnation"] or process.state in GIVEN_UP:
            return
        loss = Loss(slot.number, process.index)
        if process.asked_to_end:
            process.asked_to_end = False
            self._carry_out(loss, Action.RESTART)
            return
        code = header["code"]
        cause = f"killed by {signal_name(-code)}" if code < 0 else f"it exited with code {code}"
        seen = {"signal": -code} if code < 0 else {"code": code}
        self._repair(loss, self._supervise(loss, self._lost([process], cause, "process", **seen)))

    # Losses and what is done about them.

    def _lost(self, lost: list[MeshProcess], cause: str, kind: str, **seen: int) -> MeshFailure:
        """Tell the calls that wait for these processes, and have later ones wait for the repair."""
        crew, first = self._crew, lost[0]
        points = tuple(crew.extent.point(process.index) for process in lost)
        host, log_file = crew.slot_of(first).host, str(worker_log(crew.paths.root, first.index, first.incarnation))
        failure = MeshFailure(
            crew.name, points, host, cause, kind=kind, incarnation=first.incarnation, log=log_file, **seen
        )
        for process in lost:
            process.state, process.failure, process.pid = ProcessState.REPAIRING, failure, 0
            process.asked_to_end = False
            self._switchboard.lost(process, failure)
        return failure

    def _host_lost(self, slot: MeshSlot, cause: str, silent: bool = False) -> None:
        if self._crew.stopping or slot.state in (*GIVEN_UP, ProcessState.REPAIRING):
            return
        loss = Loss(slot.number, None, silent, launch=slot.state is ProcessState.STARTING)
        slot.state, slot.peer = ProcessState.REPAIRING, b""
        if alive := self._concerned(loss):
            self._repair(loss, self._supervise(loss, self._lost(alive, cause, "host")))
        else:
            self._let_host_go(slot, ProcessState.OUT)

    def _repair(self, loss: Loss, work: Coroutine[Any, Any, None]) -> None:
        """Begin a repair. One that goes wrong by a fault of ours must not leave anybody waiting."""

        async def surely() -> None:
            try:
                await work
            except Exception:
                log.exception("mesh %s: a repair failed by a fault of slurm-ft itself", self._crew.name)
                self._give_up(loss, Action.PROPAGATE)

        self._spawn(surely())

    async def _supervise(self, loss: Loss, failure: MeshFailure) -> None:
        slot = self._crew.slots[loss.slot]
        concerned = self._concerned(loss)

        def mark() -> object:
            return [(process.incarnation, process.failure) for process in concerned], slot.incarnation

        before = mark()

        def overtaken() -> bool:
            waits = any(process.state is ProcessState.REPAIRING for process in concerned)
            return self._crew.stopping or mark() != before or not waits

        log.warning("%s", failure.report())
        decision = await self._decide(loss, failure)
        if overtaken():
            return
        failure.why = decision.why
        if decision.delay:  # or no pause at all: between a decision and its spare nobody else may take that
            await asyncio.sleep(decision.delay)
        if not overtaken():
            log.warning("mesh %s: %s: %s", self._crew.name, decision.action, decision.why)
            if decision.action in AFTER:
                self._give_up(loss, decision.action)
            else:
                self._crew.repairs.append(decision.repair(time.monotonic(), loss))
                self._carry_out(loss, decision.action)

    def _concerned(self, loss: Loss) -> list[MeshProcess]:
        slot = self._crew.slots[loss.slot]
        found = self._crew.processes_of(slot) if loss.index is None else [self._crew.processes[loss.index]]
        return [process for process in found if process.state is not ProcessState.OUT]

    async def _decide(self, loss: Loss, failure: MeshFailure) -> Decision:
        """What the user's handlers say, the youngest first, then the owner, then the ladder."""
        crew = self._crew
        hook = getattr(self._owner, "__supervise__", None)
        for handler in [*reversed(self.handlers), *([hook] if hook is not None else [])]:
            answer = await _in_thread(handler, failure)
            found = follow(answer, time.monotonic(), loss, crew.repairs, crew.policy, len(crew.spares))
            if found is not None:
                return found
        return decide(time.monotonic(), loss, crew.repairs, crew.policy, len(crew.spares))

    def _carry_out(self, loss: Loss, action: Action) -> None:
        """Also what was asked for, which is no failure and uses up no budget."""
        slot = self._crew.slots[loss.slot]
        self._crew.generation += 1
        if action is Action.RESTART and loss.index is not None and slot.state is ProcessState.UP:
            process = self._crew.processes[loss.index]
            process.incarnation = self._crew.generation
            self._crew.order(process, "fork", incarnation=process.incarnation)
            self._spawn(self._must_come_up(process, process.incarnation))
            return
        self._renew(slot)
        if action is Action.REPLACE:
            slot.host = self._crew.spares.pop(0)
            self._end_in_background(slot)  # its host may not answer: nobody waits for it
        old, slot.step = slot.step, None
        self._repair(Loss(slot.number), self._relaunch(slot, old))

    def _give_up(self, loss: Loss, action: Action) -> None:
        state = AFTER[action]
        lost = self._concerned(loss)
        concerned = self._unit(loss) if action is Action.SHRINK else lost
        for process in concerned:
            process.failure = process.failure or next((other.failure for other in lost if other.failure), None)
            if process.state is ProcessState.UP:
                self._crew.order(process, "kill")
            if action is Action.PROPAGATE and process.failure is not None:
                self._crew.failed[process.index] = process.failure  # before another thread sees the state
            process.state = state
            self._switchboard.let_go(process)
        if action is Action.SHRINK:
            self._crew.generation += 1
            for other in self._crew.slots:
                gone = all(process.state is ProcessState.OUT for process in self._crew.processes_of(other))
                if gone and other.state is ProcessState.REPAIRING:
                    self._let_host_go(other, ProcessState.OUT)
        if action is Action.PROPAGATE:
            failure = concerned[0].failure
            assert failure is not None
            self._spawn(_in_thread(self._fault_hook, failure))
        if loss.index is None:
            self._let_host_go(self._crew.slots[loss.slot], state)

    def _let_host_go(self, slot: MeshSlot, state: ProcessState) -> None:
        slot.state, slot.peer = state, b""
        self._end_in_background(slot)

    def _unit(self, loss: Loss) -> list[MeshProcess]:
        """What goes when the mesh shrinks: the replica, or the host or the process if there is but one of it."""
        crew = self._crew
        if crew.replicas > 1:
            size = crew.extent.size // crew.replicas
            first = loss.slot * crew.per_host // size * size
            return crew.processes[first : first + size]
        if len(crew.slots) > 1 or loss.index is None:
            return crew.processes_of(crew.slots[loss.slot])
        return [crew.processes[loss.index]]

    def restart(self, region: Region) -> None:
        """End these processes and start them again, also those that were given up."""
        for process in [self._crew.processes[index] for index in region]:
            slot = self._crew.slot_of(process)
            if slot.state in GIVEN_UP:
                self._revive(self._crew.processes_of(slot))
                self._carry_out(Loss(slot.number), Action.RESTART_HOST)
            elif slot.state is ProcessState.UP and process.state is ProcessState.UP:
                # Not only once it has ended: a call that comes meanwhile waits for the new process.
                self._lost([process], "it was restarted on request", "process")
                process.asked_to_end = True
                self._crew.order(process, "kill")
            elif slot.state is ProcessState.UP and process.state in GIVEN_UP:
                self._revive([process])
                self._carry_out(Loss(slot.number, process.index), Action.RESTART)

    def _revive(self, processes: list[MeshProcess]) -> None:
        for process in processes:
            self._crew.failed.pop(process.index, None)
            process.state = ProcessState.REPAIRING

    # Steps.

    async def _must_come_up(self, process: MeshProcess, incarnation: int) -> None:
        await asyncio.sleep(self._crew.policy.launch_timeout)
        if process.incarnation == incarnation and process.state is ProcessState.REPAIRING:
            self._crew.order(process, "kill")

    def _renew(self, slot: MeshSlot) -> None:
        """From now on, news of the host's processes as they were does not count."""
        slot.peer, slot.state = b"", ProcessState.REPAIRING
        alive = self._concerned(Loss(slot.number))
        others = [process for process in alive if process.state is not ProcessState.REPAIRING]
        if others:
            self._lost(others, "its host is started again", "host")
        slot.incarnation = self._crew.generation
        for process in alive:
            process.incarnation = slot.incarnation

    async def _relaunch(self, slot: MeshSlot, old: StepHandle | None) -> None:
        if old is not None:
            await _end_step(old)
        if not self._crew.stopping:
            self._launch(slot)

    def _end_in_background(self, slot: MeshSlot) -> None:
        if slot.step is not None:
            task = asyncio.get_running_loop().create_task(_end_step(slot.step))
            self._ending.add(task)
            task.add_done_callback(self._ending.discard)
            slot.step = None

    def _launch(self, slot: MeshSlot) -> None:
        paths, number, incarnation = self._crew.paths, slot.number, slot.incarnation
        name = f"sft-m{self._id}-h{number}-i{incarnation}"
        log_file = paths.root / "hosts" / f"{number}-{incarnation}.log"
        options = [f"--folder={paths.root}", f"--slot={number}", f"--incarnation={incarnation}"]
        argv = [sys.executable, "-m", "slurm_ft.mesh.host", *options]
        slot.seen, slot.state = time.monotonic(), ProcessState.STARTING
        try:
            slot.step = self._launcher.launch(HostStep(paths, name, (slot.host,), log_file, argv))
        except LaunchError as error:
            self._host_lost(slot, error.message)
            return
        self._spawn(self._watch_step(slot, slot.step, log_file))
        self._spawn(self._host_must_come_up(slot, incarnation))

    async def _watch_step(self, slot: MeshSlot, step: StepHandle, log_file: Path) -> None:
        ended = await step.wait()
        if slot.step is step:
            self._host_lost(slot, f"{ended.what}{_last_line(log_file)}")

    async def _host_must_come_up(self, slot: MeshSlot, incarnation: int) -> None:
        within = self._crew.policy.launch_timeout
        await asyncio.sleep(within)
        late = any(
            process.state in (ProcessState.STARTING, ProcessState.REPAIRING)
            and process.incarnation == incarnation
            and (process.failure is None or process.failure.incarnation < incarnation)
            for process in self._crew.processes_of(slot)
        )
        if slot.incarnation == incarnation and late:
            self._host_lost(slot, f"it was not up within {within:g} s")

    async def _watch(self) -> None:
        """Look for silent hosts. A look that comes late itself says nothing about the hosts."""
        last, patience = time.monotonic(), self._crew.policy.agent_timeout
        while True:
            await asyncio.sleep(LOOK)
            now = time.monotonic()
            for slot in self._crew.slots:
                if now - last > 4 * LOOK:
                    slot.seen = now
                elif slot.state is ProcessState.UP and now - slot.seen > patience:
                    self._host_lost(slot, f"nothing was heard of it for {patience:g} s", silent=True)
            last = now


async def _ended(slot: MeshSlot, seconds: float) -> None:
    """Wait for the end of a host that was told to stop; end the step of one that does not, or was not told."""
    step = slot.step
    if step is None:
        return
    if slot.peer:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await step.wait()
                return
    await _end_step(step)


async def _end_step(step: StepHandle) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(STEP_ENDS_WITHIN):
            await step.kill()
            await step.wait()


async def _in_thread(handler: Handler, failure: MeshFailure) -> object:
    """What a handler of the user's answers, from a thread of its own; None when it raises or takes too long."""
    answered: concurrent.futures.Future[object] = concurrent.futures.Future()

    def run() -> None:
        answer: object = None
        try:
            answer = handler(failure)
        except Exception:
            log.exception("a handler of failures failed itself")
        answered.set_result(answer)

    threading.Thread(target=run, name="slurm-ft-handler", daemon=True).start()
    try:
        return await asyncio.wait_for(asyncio.shield(asyncio.wrap_future(answered)), HANDLER_WITHIN)
    except TimeoutError:
        log.error("a handler of failures has not answered within %g s", HANDLER_WITHIN)
        return None


def _last_line(file: Path) -> str:
    """What a host process wrote last, which says why it did not live."""
    try:
        lines = file.read_text(encoding="utf-8", errors="replace").strip().splitlines()
    except OSError:
        return ""
    return f": {lines[-1][:300]}" if lines else ""
