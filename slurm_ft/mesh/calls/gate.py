"""Holds calls back from the loss of an actor until its restore hook has run. Runs only on the mesh's event loop.

A call is held as a whole. If its survivors went ahead, they would wait in a collective for the new actor, or give it a
state that already includes the call.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from slurm_ft.mesh.calls.call import Call
from slurm_ft.mesh.calls.state import TERMINAL_STATES, MeshProcess, MeshState, ProcessState
from slurm_ft.mesh.errors import MeshError, MeshFailure, RestoreError, SupervisionError
from slurm_ft.mesh.transport.framing import Header
from slurm_ft.mesh.values import log
from slurm_ft.util.io_thread import IOThread

MAX_RETRIES = 3
"""How often a hook runs again because it has lost a process of another actor, whose restarts may have no budget."""


@dataclass
class HookRun:
    """One run of a restore hook.

    Attributes:
        recreated: The processes whose actors have lost their state.
        survivors: The processes whose actors have kept it.
        is_void: Whether the run was abandoned or has failed. Its thread cannot be killed, so its calls are refused.
        has_succeeded: Whether it has restored the actors.
        waits_for: What it is waiting for, for the message of a timeout.
        calls: The calls that must succeed: those to recreated actors, and its broadcasts to survivors.
    """

    recreated: set[int]
    survivors: set[int]
    is_void: bool = False
    has_succeeded: bool = False
    waits_for: str = "the constructors and the survivors' earlier calls"
    calls: list[Call] = field(default_factory=list)


class _ThisThread(threading.local):
    hook_run: HookRun | None = None


this_thread = _ThisThread()


@dataclass
class Restorable:
    """The actors of a `spawn` that has a restore hook. Other threads may read `unrestored` and `error`.

    Attributes:
        name: The name of the actors.
        spawn_call: The call that has created them.
        restore: Runs the hook, and blocks until it has finished.
        timeout: Seconds that `restore` may take, or None.
        unrestored: The processes whose actors are lost, or are recreated and lack their state.
        failure: The failure that has last cost an actor.
        error: Why the hook has failed. Calls to the unrestored actors raise it.
        run: The run of the hook that is in progress.
        retries: How often the hook has been repeated since the last loss.
    """

    name: str
    spawn_call: Call
    restore: Callable[[HookRun], None]
    timeout: float | None
    unrestored: frozenset[int] = frozenset()
    failure: MeshFailure | None = None
    error: RestoreError | None = None
    run: HookRun | None = None
    retries: int = 0

    def mark_lost(self, process: MeshProcess) -> None:
        """Records the loss of one actor. The hook has to start over, even if it has failed before."""
        self.unrestored |= {process.index}
        if process.failure is not None:
            self.failure = process.failure
        self.error = None
        self.retries = 0
        if self.run:
            self.run.is_void = True


class CallRequest(NamedTuple):
    """A call on its way through the gate.

    `call` is None for a broadcast. `hook_run` is the run of a hook, of any mesh, that has made the call.
    """

    call: Call | None
    indices: list[int]
    header: Header
    payload: bytes
    wait: bool
    hook_run: HookRun | None


class Gate:
    """Decides for each call whether it may be sent, and runs the restore hooks.

    Attributes:
        is_needed: Whether an actor is unrestored. If not, calls may bypass the gate, unless they come from a hook.
        actors: The actors that have a hook, by their number.
    """

    def __init__(self, mesh_state: MeshState, send: Callable[[CallRequest], None]) -> None:
        self.is_needed = False
        self.actors: dict[int, Restorable] = {}
        self._state = mesh_state
        self._send = send
        self._held: list[CallRequest] = []
        self._behind: set[int] = set()  # the processes of the held calls, which later calls must not overtake
        self._tasks: dict[int, asyncio.Task[None]] = {}

    def submit(self, request: CallRequest) -> None:
        """Sends, holds or refuses a call."""
        run = request.hook_run
        actor = self.actors.get(request.header.get("a", 0))
        needs_restore = actor is not None and not self._awaited(actor).isdisjoint(request.indices)
        if run and run.is_void:
            self._refuse(request, RestoreError("this run of the restore hook was abandoned"))
        elif run and actor and actor.run is run:  # the hook calls the actors that it restores
            if needs_restore and request.call:
                run.calls.append(request.call)
            self._send(request)
        elif needs_restore and actor and actor.error:
            self._refuse(request, actor.error)
        elif self._must_wait(request, actor, needs_restore):
            self._hold(request, actor)
        else:
            self._send(request)

    def _must_wait(self, request: CallRequest, actor: Restorable | None, needs_restore: bool) -> bool:
        """Returns whether a call cannot be sent yet. `needs_restore` means that it includes an unrestored actor."""
        is_from_running_hook = request.hook_run is not None and not request.hook_run.has_succeeded
        if is_from_running_hook:
            return needs_restore  # no more than that, because two hooks may need each other's survivors
        if request.wait:
            return not self._paused().isdisjoint(request.indices)
        return actor is not None and self._is_pending(actor)

    def _hold(self, request: CallRequest, actor: Restorable | None) -> None:
        """Keeps a call for later. If its caller does not want to wait, fails it with the actor's failure."""
        failure = actor.failure if actor else None
        if failure and request.call and not request.wait:
            for index in request.indices:
                request.call.fail(index, SupervisionError(request.call.point(index), failure))
            return
        self._held.append(request)
        self._behind.update(request.indices)

    def on_lost(self, process: MeshProcess) -> None:
        """Marks the actors of a lost process as unrestored. Call it while the process still has its calls in flight."""
        for number, actor in self.actors.items():
            # Such a process has missed nothing: all its calls are still in its queue.
            awaits_spawn = process.index in actor.spawn_call.waiting and number not in process.sent
            if process.index in actor.spawn_call.ranks and not awaits_spawn:
                self.is_needed = True
                actor.mark_lost(process)
        self.update_soon()

    def drop(self, number: int) -> None:
        """Forgets the actors of a `spawn`, and abandons their running hook."""
        actor = self.actors.pop(number, None)
        if actor and actor.run:
            actor.run.is_void = True
            self._tasks.pop(number).cancel()
        self.update_soon()

    def update_soon(self) -> None:
        """Schedules `_update`. The processes of a node or replica first change their states, one after the other."""
        if self.is_needed:
            asyncio.get_running_loop().call_soon(self._update)

    def _update(self) -> None:
        """Starts the hooks that can run, and submits the held calls again in their order."""
        held = self._held
        self._held = []
        self._behind = set()
        if self._state.stopping:
            return
        for number, actor in self.actors.items():
            self._start_hook_if_ready(number, actor)
        for request in held:
            if request.call is None or not request.call.done:
                self.submit(request)
        self.is_needed = any(actor.unrestored for actor in self.actors.values())

    def _start_hook_if_ready(self, number: int, actor: Restorable) -> None:
        """Starts an actor's hook if it is needed, and all processes that have not been given up are up."""
        if actor.run or not self._is_pending(actor):
            return
        states = {index: self._state.processes[index].state for index in actor.spawn_call.indices}
        remaining = {index for index, state in states.items() if state not in TERMINAL_STATES}
        if all(states[index] is ProcessState.UP for index in remaining):
            actor.run = HookRun(recreated=remaining & actor.unrestored, survivors=remaining - actor.unrestored)
            self._tasks[number] = asyncio.create_task(self._restore(actor, actor.run))

    async def _restore(self, actor: Restorable, run: HookRun) -> None:
        """Runs a hook, and records its outcome unless the run was abandoned meanwhile."""
        error = await _run_hook(actor, run)
        actor.run = None
        self.update_soon()
        if run.is_void or self._state.stopping:
            return
        run.has_succeeded = error is None
        run.is_void = error is not None
        if error is None:
            actor.unrestored -= run.recreated
            log.warning("mesh %s: %s is restored", self._state.name, actor.name)
        elif isinstance(error, SupervisionError) and actor.retries < MAX_RETRIES:
            actor.retries += 1
        else:
            what = f"{actor.name} was not restored: {type(error).__name__}: {error}"
            actor.error = RestoreError(what, "`restart()` on its lost processes runs the hook again")
            actor.error.__cause__ = error
            log.error("mesh %s: %s was not restored", self._state.name, actor.name, exc_info=error)

    def _awaited(self, actor: Restorable) -> set[int]:
        """Returns the processes whose actors are unrestored, except those that the mesh has given up."""
        return {index for index in actor.unrestored if self._state.processes[index].state not in TERMINAL_STATES}

    def _is_pending(self, actor: Restorable) -> bool:
        """Returns whether the actor's hook is running or has yet to run."""
        return actor.error is None and bool(self._awaited(actor))

    def _paused(self) -> set[int]:
        """Returns the processes to which no ordinary call may be sent now."""
        pending = filter(self._is_pending, self.actors.values())
        return self._behind.union(*(actor.spawn_call.indices for actor in pending))

    def _refuse(self, request: CallRequest, error: MeshError) -> None:
        if request.call is None:
            log.error("mesh %s: the broadcast of %s is dropped: %s", self._state.name, request.header["what"], error)
            return
        for index in request.indices:
            request.call.fail(index, error)


async def _run_hook(actor: Restorable, run: HookRun) -> BaseException | None:
    """Runs a hook in a thread. Returns its exception or a TimeoutError, or None if it has succeeded."""

    def restore() -> BaseException | None:
        this_thread.hook_run = run
        try:
            actor.restore(run)
        except BaseException as error:  # SystemExit would end the event loop
            return error
        return None

    with contextlib.closing(IOThread("slurm-ft-restore")) as thread, contextlib.suppress(TimeoutError):
        async with asyncio.timeout(actor.timeout):
            return await thread.do(restore)
    return TimeoutError(f"{run.waits_for} did not finish within {actor.timeout:g} s")
