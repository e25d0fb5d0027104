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
    """One run of a restore hook. A thread cannot be killed, so the calls of a run that `is_void` are refused."""

    recreated: set[int]
    survivors: set[int]
    is_void: bool = False
    has_succeeded: bool = False
    waits_for: str = "the constructors and the survivors' earlier calls"
    calls: list[Call] = field(default_factory=list)
    """The calls that must succeed: those to recreated actors, and its broadcasts to survivors."""


class _ThisThread(threading.local):
    hook_run: HookRun | None = None


this_thread = _ThisThread()


@dataclass
class Restorable:
    """The actors of a `spawn` with a hook. `restore` blocks. Other threads may read `unrestored` and `error`."""

    name: str
    spawn_call: Call
    restore: Callable[[HookRun], None]
    timeout: float | None
    unrestored: frozenset[int] = frozenset()
    failure: MeshFailure | None = None
    error: RestoreError | None = None
    run: HookRun | None = None
    retries: int = 0


class CallRequest(NamedTuple):
    """`call` is None for a broadcast. `hook_run` is the run of a hook, of any mesh, that has made the call."""

    call: Call | None
    indices: list[int]
    header: Header
    payload: bytes
    wait: bool
    hook_run: HookRun | None


class Gate:
    """Calls may bypass it unless it `is_needed`, or they come from a hook."""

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
        if run and not run.has_succeeded:
            must_wait = needs_restore  # no more than that, because two hooks may need each other's survivors
        elif request.wait:
            must_wait = not self._paused().isdisjoint(request.indices)
        else:
            must_wait = actor is not None and self._is_pending(actor)

        if run and run.is_void:
            self._refuse(request, RestoreError("this run of the restore hook was abandoned"))
        elif run and actor and actor.run is run:
            if needs_restore and request.call:
                run.calls.append(request.call)
            self._send(request)
        elif actor and actor.error and needs_restore:
            self._refuse(request, actor.error)
        elif not must_wait:
            self._send(request)
        elif actor and actor.failure and request.call and not request.wait:
            for index in request.indices:
                request.call.fail(index, SupervisionError(request.call.point(index), actor.failure))
        else:
            self._held.append(request)
            self._behind.update(request.indices)

    def on_lost(self, process: MeshProcess) -> None:
        """Call it while the process still has its calls in flight."""
        for number, actor in self.actors.items():
            # Such a process has missed nothing: all its calls are still in its queue.
            awaits_spawn = process.index in actor.spawn_call.waiting and number not in process.sent
            if process.index in actor.spawn_call.ranks and not awaits_spawn:
                self.is_needed = True
                actor.unrestored |= {process.index}
                actor.failure = process.failure or actor.failure
                actor.error = None
                actor.retries = 0
                if actor.run:
                    actor.run.is_void = True
        self.update_soon()

    def drop(self, number: int) -> None:
        actor = self.actors.pop(number, None)
        if actor and actor.run:
            actor.run.is_void = True
            self._tasks.pop(number).cancel()
        self.update_soon()

    def update_soon(self) -> None:
        """Not at once, because the processes of a node or replica change their states one after the other."""
        if self.is_needed:
            asyncio.get_running_loop().call_soon(self._update)

    def _update(self) -> None:
        held = self._held
        self._held = []
        self._behind = set()
        if self._state.stopping:
            return
        for number, actor in self.actors.items():
            states = {index: self._state.processes[index].state for index in actor.spawn_call.indices}
            remaining = {index for index, state in states.items() if state not in TERMINAL_STATES}
            are_up = all(states[index] is ProcessState.UP for index in remaining)
            if are_up and self._is_pending(actor) and not actor.run:
                actor.run = HookRun(remaining & actor.unrestored, remaining - actor.unrestored)
                self._tasks[number] = asyncio.create_task(self._restore(actor, actor.run))
        for request in held:
            if request.call is None or not request.call.done:
                self.submit(request)
        self.is_needed = any(actor.unrestored for actor in self.actors.values())

    async def _restore(self, actor: Restorable, run: HookRun) -> None:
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
        return {index for index in actor.unrestored if self._state.processes[index].state not in TERMINAL_STATES}

    def _is_pending(self, actor: Restorable) -> bool:
        return actor.error is None and bool(self._awaited(actor))

    def _paused(self) -> set[int]:
        pending = filter(self._is_pending, self.actors.values())
        return self._behind.union(*(actor.spawn_call.indices for actor in pending))

    def _refuse(self, request: CallRequest, error: MeshError) -> None:
        if request.call is None:
            log.error("mesh %s: the broadcast of %s is dropped: %s", self._state.name, request.header["what"], error)
            return
        for index in request.indices:
            request.call.fail(index, error)


async def _run_hook(actor: Restorable, run: HookRun) -> BaseException | None:
    """Returns why it has failed."""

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
