"""The client-side runtime of a mesh whose processes restart singly. Its supervisor runs in the client."""

from __future__ import annotations

import contextlib
import shutil
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from slurm_ft.errors import EXIT_DONE, EXIT_TRY_AGAIN, LaunchError
from slurm_ft.launch.base import Launcher
from slurm_ft.mesh.actors import requests
from slurm_ft.mesh.actors.paths import worker_log
from slurm_ft.mesh.actors.recorder import MeshRecorder
from slurm_ft.mesh.actors.run_files import RunFiles
from slurm_ft.mesh.actors.supervisor import ActorSupervisor
from slurm_ft.mesh.calls.call import Call
from slurm_ft.mesh.calls.runtime import STOP_GRACE, Runtime
from slurm_ft.mesh.calls.state import Handler, MeshProcess, MeshState
from slurm_ft.mesh.extent import Region
from slurm_ft.mesh.transport.framing import Header
from slurm_ft.mesh.transport.sockets import ClientSocket
from slurm_ft.util.io_thread import IOThread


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
            self._tasks.spawn(requests.serve(self.mesh_state, self._files, self._history, self._on_stop_request))

        try:
            self.loop.run(start())
        except LaunchError as error:
            self._end_run(error.exit_code, error.message)
            raise
        self.tether = self.supervisor.hosts.tether
        self._stop_at_exit(True)

    def log_of(self, process: MeshProcess) -> Path:
        return worker_log(self.mesh_state.paths.root, process.index, process.incarnation)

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
