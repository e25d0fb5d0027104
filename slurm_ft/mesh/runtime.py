"""The client-side runtime of a mesh.

All meshes of a process share one background thread with an asyncio loop, so they work the same way in scripts,
notebooks and asyncio programs. The first mesh starts the thread. A forked child does not inherit it.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import shutil
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from slurm_ft.errors import EXIT_DONE, EXIT_FAILED, EXIT_TRY_AGAIN, LaunchError, UsageError
from slurm_ft.launch.base import Launcher
from slurm_ft.mesh import requests
from slurm_ft.mesh.call import Call
from slurm_ft.mesh.extent import Region
from slurm_ft.mesh.framing import Header
from slurm_ft.mesh.history import History
from slurm_ft.mesh.router import CallRouter
from slurm_ft.mesh.run_files import RunFiles
from slurm_ft.mesh.state import Handler, MeshState
from slurm_ft.mesh.supervisor import Supervisor
from slurm_ft.mesh.values import log
from slurm_ft.mesh.wire import ClientSocket
from slurm_ft.util.aio import Tasks
from slurm_ft.util.io_thread import IOThread

R = TypeVar("R")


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


def _get_loop() -> LoopThread:
    global _shared_loop
    with _lock:
        if _shared_loop is None or _shared_loop.pid != os.getpid():
            _shared_loop = LoopThread()
        return _shared_loop


STOP_GRACE = 2.0
"""Seconds that a busy process has to finish when its mesh is stopped."""
_running: set[Runtime] = set()
"""Meshes to stop at exit. The references are strong because workers outlive the user's handle to the mesh."""


class Runtime:
    """The state, call router and supervisor that a mesh shares with all its slices.

    Other threads may read `mesh_state`. If `temporary` is set, stopping the mesh removes its directory.
    `why_job_ends` blocks, and returns '' unless the mesh's job is ending.
    """

    def __init__(
        self,
        mesh_state: MeshState,
        files: RunFiles,
        mesh_id: str,
        launcher: Launcher,
        owner: object,
        fault_hook: Handler,
        temporary: bool,
        why_job_ends: Callable[[], str],
    ) -> None:
        self.mesh_state = mesh_state
        self._temporary = temporary
        self.router = CallRouter(mesh_state)
        self._files = files
        self._history = History(mesh_state, files, mesh_id)
        self.supervisor = Supervisor(mesh_state, self.router, self._history, mesh_id, launcher, owner, fault_hook)
        self.supervisor.stops_if_job_ends = self._stop_if_job_ends
        self._why_job_ends = why_job_ends
        self.loop = _get_loop()
        self._stop_lock = threading.Lock()
        self.stopped = False
        self._outcome = EXIT_DONE, ""
        self._tasks = Tasks(
            lambda error: log.error("mesh %s: internal slurm-ft error", mesh_state.name, exc_info=error)
        )

    def start(self, address: str, started: Call) -> None:
        """Listens on `address` and launches the host processes. Raises LaunchError if the bind fails."""

        async def start() -> None:
            self.mesh_state.socket = ClientSocket(self.mesh_state.paths, address, self._from_host)
            self.router.wait_up(started)
            self.supervisor.start()
            self._tasks.spawn(requests.serve(self.mesh_state, self._files, self._history, self._on_stop_request))

        try:
            self.loop.run(start())
        except LaunchError as error:
            self._end_run(error.exit_code, error.message)
            raise
        _running.add(self)

    def check(self) -> None:
        """Raises UsageError if the mesh was stopped or the caller is a forked child."""
        self._check_process()
        if not self.stopped:
            return
        code, why = self._outcome
        stopped = f"the mesh {self.mesh_state.name} was stopped"
        if not why:
            raise UsageError(stopped, "create a new one with `Allocation.processes`")
        error = UsageError(f"{stopped}, because {why}")
        error.exit_code = code  # type: ignore[misc]  # so that a program can exit as its run has
        raise error

    def _check_process(self) -> None:
        if os.getpid() != self.loop.pid:
            raise UsageError(
                f"this mesh belongs to process {self.loop.pid}, and a forked child cannot use it",
                "use it in the parent, or start the child with the `spawn` method and a mesh of its own",
            )

    def _stop_in_background(self, code: int, why: str) -> None:
        threading.Thread(target=self.stop, args=(STOP_GRACE, code, why), name="slurm-ft-mesh-stop", daemon=True).start()

    def _on_stop_request(self) -> None:
        self._stop_in_background(128 + signal.SIGTERM, "the user requested a stop")

    async def _stop_if_job_ends(self) -> bool:
        with contextlib.closing(IOThread("slurm-ft-mesh-job")) as thread:
            why = await thread.do(self._why_job_ends)
        if why:
            self._stop_in_background(EXIT_TRY_AGAIN, why)
        return bool(why)

    def stop(self, grace: float, code: int = EXIT_DONE, why: str = "") -> None:
        """Stops all workers: idle ones immediately, busy ones after `grace` seconds. `code` is the run's exit code."""
        self._check_process()
        with self._stop_lock:
            if not self.stopped:
                self._outcome = code, why
                self.stopped = True
                try:
                    self.loop.run(self._stop(grace))
                finally:
                    self._end_run(code, why or "the program has stopped the mesh")
                    _running.discard(self)
                    paths = self.mesh_state.paths
                    shutil.rmtree(paths.root if self._temporary else paths.secret, ignore_errors=True)

    def _end_run(self, code: int, why: str) -> None:
        async def end() -> dict[str, Any]:
            self.mesh_state.stopping = True
            await self._tasks.cancel_all()
            self._history.end(code, why)
            return self._history.status()

        self._files.close(self.loop.run(end()), code)

    async def _stop(self, grace: float) -> None:
        self.mesh_state.stopping = True
        await self.supervisor.stop(grace)
        self.router.fail_all()
        self.mesh_state.socket.close()

    def restart(self, region: Region, call: Call) -> None:
        """Restarts the processes of `region` and completes `call` when they are up. Must run on the event loop."""
        if not self.mesh_state.stopping:
            self.supervisor.restart(region)
        self.router.wait_up(call)

    def _from_host(self, peer: bytes, header: Header, parts: list[bytes]) -> None:
        kind = header["k"]
        if kind == "hello":
            self.supervisor.on_hello(peer, header)
            return
        slot = self.mesh_state.slots[int(peer.partition(b".")[0])]
        if slot.peer != peer:  # the sender has since been replaced
            return
        slot.last_seen = time.monotonic()
        if kind == "rs":
            for result, payload in zip(header["rs"], parts, strict=True):
                if result["k"] == "report":
                    self.supervisor.on_report(slot, result)
                else:
                    self.router.on_result(slot, result, payload)
        elif kind == "up":
            self.supervisor.on_up(slot, header)
        elif kind == "died":
            self.supervisor.on_died(slot, header)


def outcome_of(error: BaseException | None) -> tuple[int, str]:
    """Returns the exit code and the reason of a mesh that is stopped by this exception of its program."""
    if error is None or (isinstance(error, SystemExit) and not error.code):
        return EXIT_DONE, ""
    if isinstance(error, KeyboardInterrupt | asyncio.CancelledError):
        return 128 + signal.SIGINT, "the program was interrupted"
    if isinstance(error, SystemExit) and isinstance(error.code, int):
        return error.code, f"the program exits with code {error.code}"
    return EXIT_FAILED, f"the program raised {traceback.format_exception_only(error)[0].splitlines()[0]}"


def _stop_all() -> None:
    is_interactive = hasattr(sys, "ps1")  # its last error has not ended the program
    outcome = outcome_of(None if is_interactive else getattr(sys, "last_value", None))
    for runtime in list(_running):
        try:
            runtime.stop(STOP_GRACE, *outcome)
        except UsageError:
            pass
        except Exception:  # threads may be gone at exit; still stop the other meshes
            log.exception("failed to stop a mesh at exit")


atexit.register(_stop_all)
