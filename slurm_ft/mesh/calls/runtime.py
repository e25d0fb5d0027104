"""The client-side runtime of a mesh.

All meshes of a process share one background thread with an asyncio loop, so they work the same way in scripts,
notebooks and asyncio programs. The first mesh starts the thread. A forked child does not inherit it.
"""

from __future__ import annotations

import abc
import asyncio
import atexit
import concurrent.futures
import ctypes
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, TypeVar

from slurm_ft.errors import EXIT_DONE, EXIT_FAILED, STOP_CODES, UsageError
from slurm_ft.mesh.calls.call import Call
from slurm_ft.mesh.calls.router import CallRouter
from slurm_ft.mesh.calls.state import Handler, MeshProcess, MeshState
from slurm_ft.mesh.errors import MeshFailure
from slurm_ft.mesh.extent import Region
from slurm_ft.mesh.lifetime.tether import Tether
from slurm_ft.mesh.values import log
from slurm_ft.util.aio import Tasks

R = TypeVar("R")
HANDLER_TIMEOUT = 60.0
"""Seconds after which recovery continues without a failure handler's result."""


class LoopThread:
    """One event loop in a daemon thread."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, name="slurm-ft-mesh", daemon=True).start()

    def schedule(self, function: Callable[..., object], *arguments: Any) -> None:
        """Schedules a function on the loop. Thread-safe."""
        self._loop.call_soon_threadsafe(function, *arguments)

    def run(self, coroutine: Coroutine[Any, Any, R]) -> R:
        """Runs a coroutine on the loop, blocks until it finishes, and returns its result."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()


_shared_loop: LoopThread | None = None
_lock = threading.Lock()


def get_loop() -> LoopThread:
    global _shared_loop
    with _lock:
        if _shared_loop is None or _shared_loop.pid != os.getpid():
            _shared_loop = LoopThread()
        return _shared_loop


STOP_GRACE = 2.0
"""Seconds that a busy process has to finish when its mesh is stopped."""
UNCHECKED_HINT = (
    "`call(...).get()` returns its errors: add `.check()` before the mesh closes, "
    "and call again after a SupervisionError; see `slurm-ft docs meshes`"
)
_running: set[Runtime] = set()
"""Meshes to stop at exit. The references are strong because workers outlive the user's handle to the mesh."""


class Runtime(abc.ABC):
    """The state and the router that a mesh shares with all its slices. Other threads may read `mesh_state`."""

    tether: Tether

    def __init__(self, mesh_state: MeshState) -> None:
        self.mesh_state = mesh_state
        self.router = CallRouter(mesh_state)
        self.handlers: list[Handler] = []
        self._has_unreported_end = False
        self._end_hint = ""
        self.loop = get_loop()
        self._stop_lock = threading.Lock()
        self.stopped = False
        self.outcome = EXIT_DONE, ""
        self._tasks = Tasks(
            lambda error: log.error("mesh %s: internal slurm-ft error", mesh_state.name, exc_info=error)
        )

    @abc.abstractmethod
    def log_of(self, process: MeshProcess) -> Path: ...

    @abc.abstractmethod
    def restart(self, region: Region, call: Call) -> None:
        """Restarts the processes of `region` and completes `call` when they are up. Must run on the event loop."""

    @abc.abstractmethod
    def stop(self, grace: float, code: int = EXIT_DONE, why: str = "") -> None:
        """Stops all workers: idle ones immediately, busy ones after `grace` seconds. `code` is the run's exit code."""

    def _unhandled_failure(self) -> str | None:
        return self.router.interruptions.unhandled(has_handlers=bool(self.handlers))

    def _why_cut_short(self) -> str | None:
        """Returns why a mesh fails if its program now closes it without an exception, or None if it does not."""
        cause = self._unhandled_failure()
        stops_on_purpose = self.router.interruptions.is_training
        if not cause or stops_on_purpose:
            return None
        return f"the program has left its training unfinished after a failure: {cause}"

    def _record_cut_short(self, why: str) -> None:
        """Makes the result of `_why_cut_short` the mesh's outcome, which the program has yet to be told."""
        self.outcome = EXIT_FAILED, why
        self._end_hint = UNCHECKED_HINT
        self._has_unreported_end = True

    @property
    def has_unnoticed_failure(self) -> bool:
        """Whether the mesh has ended with an unfinished training, and its program does not know."""
        has_failed = self._has_unreported_end and self.outcome[0] not in STOP_CODES
        return has_failed and bool(self._unhandled_failure())

    def check_training(self) -> None:
        """Raises UsageError if the mesh has ended with an unfinished training, and its program does not know.

        Unlike the rest of `check_end`, this also applies where the program does not close the mesh itself.
        """
        if self.has_unnoticed_failure:
            self.check()

    def close(self, code: int, why: str) -> None:
        """Stops the mesh at the end of a block or of the program. The arguments are from `outcome_of`."""
        self.stop(STOP_GRACE, code, why)
        if code != EXIT_DONE:
            self.router.interruptions.clear()

    def check_end(self) -> None:
        """Raises UsageError once after a failed or interrupted run, which the program might take for finished."""
        if self._has_unreported_end:
            self.check()

    def check(self) -> None:
        """Raises UsageError if the mesh was stopped or the caller is a forked child."""
        self._check_process()
        if not self.stopped:
            return
        self._has_unreported_end = False
        code, why = self.outcome
        stopped = f"the mesh {self.mesh_state.name} was stopped"
        if not why:
            raise UsageError(stopped, "create a new one with `Allocation.processes`")
        error = UsageError(f"{stopped}, because {why}", self._end_hint)
        error.exit_code = code  # type: ignore[misc]  # so that a program can exit as its run has
        raise error

    def _check_process(self) -> None:
        if os.getpid() != self.loop.pid:
            raise UsageError(
                f"this mesh belongs to process {self.loop.pid}, and a forked child cannot use it",
                "use it in the parent, or start the child with the `spawn` method and a mesh of its own",
            )

    def _stop_at_exit(self, is_needed: bool) -> None:
        """Adds the mesh to the exit handler's set, or removes it. A mesh with an unnoticed failure stays in the set."""
        if is_needed or self.has_unnoticed_failure:
            _running.add(self)
        else:
            _running.discard(self)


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
        async with asyncio.timeout(HANDLER_TIMEOUT):
            return await asyncio.shield(asyncio.wrap_future(future))
    except TimeoutError:
        log.error("a failure handler did not return within %g s", HANDLER_TIMEOUT)
        return None


class Stopped(SystemExit):
    """Unwinds a client whose job has received SIGTERM."""


def outcome_of(error: BaseException | None) -> tuple[int, str]:
    """Returns the exit code and the reason of a mesh that is stopped by this exception of its program."""
    if error is None or (isinstance(error, SystemExit) and not error.code):
        return EXIT_DONE, ""
    if isinstance(error, KeyboardInterrupt | asyncio.CancelledError):
        return 128 + signal.SIGINT, "the program was interrupted"
    if isinstance(error, Stopped):
        return 128 + signal.SIGTERM, "its job was cancelled or preempted, or has reached its time limit"
    if isinstance(error, SystemExit) and isinstance(error.code, int):
        return error.code, f"the program exits with code {error.code}"
    return EXIT_FAILED, f"the program raised {traceback.format_exception_only(error)[0].splitlines()[0]}"


def _stop_all() -> None:
    is_interactive = hasattr(sys, "ps1")  # its last error has not ended the program
    outcome = outcome_of(None if is_interactive else getattr(sys, "last_value", None))
    for runtime in list(_running):
        try:
            runtime.close(*outcome)
            if not is_interactive:
                _override_exit_code_if_failed(runtime)
        except UsageError:
            pass
        except Exception:  # threads may be gone at exit; still stop the other meshes
            log.exception("failed to stop a mesh at exit")


def _override_exit_code_if_failed(runtime: Runtime) -> None:
    """Shows a failure that the program has not noticed, and makes the process exit with the run's code.

    Python ignores the exceptions of exit handlers, and `os._exit` would skip the other handlers and lose buffered
    files. So the C library replaces the exit code, once Python has shut down.
    """
    try:
        runtime.check_training()
    except UsageError as error:
        libc = ctypes.CDLL(None)
        libc.__cxa_atexit(libc._exit, ctypes.c_void_p(error.exit_code), None)
        error.show()


atexit.register(_stop_all)
