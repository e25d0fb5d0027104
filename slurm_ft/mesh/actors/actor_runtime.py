"""The client-side runtime of a mesh whose processes restart singly. Its supervisor runs in the client."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from slurm_ft.controller.requests import InjectRequest
from slurm_ft.core.events import Kind
from slurm_ft.errors import EXIT_DONE, EXIT_TRY_AGAIN, LaunchError, UsageError
from slurm_ft.launch.base import Launcher
from slurm_ft.mesh.actors.recorder import MeshRecorder
from slurm_ft.mesh.actors.run_files import RunFiles
from slurm_ft.mesh.actors.supervisor import ActorSupervisor
from slurm_ft.mesh.calls.call import Call
from slurm_ft.mesh.calls.runtime import STOP_GRACE, Runtime
from slurm_ft.mesh.calls.state import Handler, MeshProcess, MeshState, ProcessState
from slurm_ft.mesh.extent import Region
from slurm_ft.mesh.transport.framing import Header
from slurm_ft.mesh.transport.sockets import ClientSocket
from slurm_ft.util.io_thread import IOThread
from slurm_ft.wire.protocol import FaultRequest

REMEDY = 'use `Allocation.processes(restart="replica")`'
REQUEST_INTERVAL = 1.0
SUPPORTED_FAULTS = ("kill", "term", "segv", "agent", "host", "partition")
"""The others need a controller, or cause a hang, which only the timeout of a call can detect."""


class ActorRuntime(Runtime):
    """Starts and stops a default mesh, and passes its nodes' messages to the supervisor and the router.

    If `temporary` is set, stopping the mesh removes its directory. `why_job_ends` blocks, and returns None unless the
    mesh's job is ending.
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
        why_job_ends: Callable[[], str | None],
    ) -> None:
        super().__init__(mesh_state)
        self._temporary = temporary
        self._files = files
        self._history = MeshRecorder(mesh_state, files, mesh_id)
        self.supervisor = ActorSupervisor(mesh_state, self.router, self._history, mesh_id, launcher, owner, fault_hook)
        self.supervisor.hosts.stops_if_job_ends = self._stop_if_job_ends
        self._why_job_ends = why_job_ends
        self.handlers = self.supervisor.chooser.handlers

    def start(self, address: str, started: Call) -> None:
        """Listens on `address` and launches the host processes. Raises LaunchError if the bind fails."""

        async def start() -> None:
            self.mesh_state.socket = ClientSocket(self.mesh_state.paths, address, self._from_host)
            self.router.wait_up(started)
            self.supervisor.hosts.start(address)
            self._tasks.spawn(_serve_requests(self.mesh_state, self._files, self._history, self._on_stop_request))

        try:
            self.loop.run(start())
        except LaunchError as error:
            self._end_run(error.exit_code, error.message)
            raise
        self.tether = self.supervisor.hosts.tether
        self._stop_at_exit(True)

    def log_of(self, process: MeshProcess) -> Path:
        return self.mesh_state.paths.worker_log(process.index, process.incarnation)

    def _stop_in_background(self, code: int, why: str) -> None:
        threading.Thread(target=self.stop, args=(STOP_GRACE, code, why), name="slurm-ft-mesh-stop", daemon=True).start()

    def _on_stop_request(self) -> None:
        self._stop_in_background(128 + signal.SIGTERM, "the user requested a stop")

    async def _stop_if_job_ends(self) -> bool:
        with contextlib.closing(IOThread("slurm-ft-mesh-job")) as thread:
            why = await thread.do(self._why_job_ends)
        if why is None:
            return False
        self._stop_in_background(EXIT_TRY_AGAIN, why)
        return True

    def stop(self, grace: float, code: int = EXIT_DONE, why: str = "") -> None:
        self._check_process()
        with self._stop_lock:
            if self.stopped:
                return
            self.outcome = code, why
            self.stopped = True
            try:
                self.loop.run(self._stop(grace))
            finally:
                code, why = self.outcome  # `_stop` may have found an unfinished training
                self._end_run(code, why or "the program has stopped the mesh")
                self._stop_at_exit(False)
                paths = self.mesh_state.paths
                shutil.rmtree(paths.root if self._temporary else paths.secret, ignore_errors=True)

    def _end_run(self, code: int, why: str) -> None:
        async def end() -> dict[str, Any]:
            self.mesh_state.stopping = True
            await self._tasks.cancel_all()
            self.mesh_state.return_spares()
            self._history.end(code, why)
            return self._history.status()

        self._files.close(self.loop.run(end()), code)

    async def _stop(self, grace: float) -> None:
        may_be_unfinished = self.outcome[0] == EXIT_DONE and not self.supervisor.ranks.finished_replicas
        if may_be_unfinished and self._unhandled_failure():
            await self.supervisor.await_handlers(grace)
            if why := self._why_cut_short():
                self._record_cut_short(why)
        self.mesh_state.stopping = True
        await self.supervisor.stop(grace)
        self.router.fail_all()
        self.mesh_state.socket.close()

    def restart(self, region: Region, call: Call) -> None:
        if not self.mesh_state.stopping:
            self.supervisor.restart(region)
        self.router.wait_up(call)

    def _from_host(self, peer: bytes, header: Header, parts: list[bytes]) -> None:
        kind = header["k"]
        if kind == "hello":
            self.supervisor.on_hello(peer, header)
            return
        slot = self.mesh_state.slot_of_peer(peer)
        if slot.peer != peer:  # the sender has since been replaced
            return
        slot.last_seen = time.monotonic()
        if kind == "rs":
            for result, payload in zip(header["rs"], parts, strict=True):
                if result["k"] == "report":
                    self.supervisor.ranks.on_report(slot, result)
                else:
                    self.router.on_result(slot, result, payload)
        elif kind == "up":
            self.supervisor.on_up(slot, header)
        elif kind == "died":
            self.supervisor.on_died(slot, header)


async def _serve_requests(
    mesh_state: MeshState, files: RunFiles, history: MeshRecorder, stop: Callable[[], None]
) -> None:
    """Publishes the status, and answers `slurm-ft stop`, `cancel`, `save` and `inject`, until it is canceled."""
    while True:
        await files.publish(history.status())
        if await files.is_stop_requested():
            stop()
        if await files.is_save_requested():
            history.record(Kind.SAVE_ENDED, complete=False, why=f"only its own program can save this mesh; {REMEDY}")
        for request in await files.injections():
            fault = FaultRequest(id=request.id, rank=request.rank, kind=request.kind, seconds=request.seconds)
            error = ""
            try:
                _inject(mesh_state, request)
            except UsageError as refusal:
                error = refusal.message
            history.record(Kind.INJECTED, request.replica, **fault, error=error)
        await asyncio.sleep(REQUEST_INTERVAL)


def _inject(mesh_state: MeshState, request: InjectRequest) -> None:
    """Sends a fault to the node of its rank. Raises UsageError if it cannot be injected."""
    if request.kind not in SUPPORTED_FAULTS or request.replica is None:
        raise UsageError(
            f"a mesh does not support the fault `{request.kind}`; use one of {', '.join(SUPPORTED_FAULTS)}"
        )
    if request.replica not in range(mesh_state.replicas):
        raise UsageError(f"there is no replica {request.replica}")
    processes = mesh_state.processes_of_replica(request.replica)
    if request.rank not in range(len(processes)) or processes[request.rank].state is not ProcessState.UP:
        raise UsageError(f"rank {request.rank} of replica {request.replica} is not running")
    mesh_state.send_command(processes[request.rank], "inject", fault=request.kind, seconds=request.seconds)
