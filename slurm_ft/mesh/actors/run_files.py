"""The files that make the folder of a mesh a run folder. The client takes the place of the head."""

from __future__ import annotations

import contextlib
import socket
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from slurm_ft.controller.recorder import CLOSE_TIMEOUT, EventWriter, Recorder
from slurm_ft.controller.requests import InjectRequest, consume_flag, consume_injections
from slurm_ft.core.spec import ReplicaSpec
from slurm_ft.launch.base import Session
from slurm_ft.mesh.calls.state import MeshState
from slurm_ft.mesh.values import log
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.event_log import EventLog
from slurm_ft.util.files import write_json
from slurm_ft.util.io_thread import IOThread


class RunFiles:
    """Writes a mesh's spec, lease, events and status, and reads the requests in its folder.

    `cluster` is the kind of the allocation. After the constructor, only threads touch the file system.
    """

    def __init__(self, mesh_state: MeshState, cluster: str, session: Session) -> None:
        self._paths = mesh_state.paths
        self.spec = mesh_state.run_spec(ReplicaSpec((sys.executable, *sys.argv[:1])), cluster)
        write_json(self._paths.spec, self.spec.to_json(), 0o600)
        session.write(self._paths)
        self._lease = lease.acquire(self._paths.lease, socket.gethostname(), session.job_id)
        self.claim = self._lease.claim
        self.recorder = Recorder(EventWriter(EventLog(self._paths.events)), lease.LeaseHolder())
        self.thread = IOThread("slurm-ft-mesh-files")

    async def publish(self, status: dict[str, Any]) -> None:
        """Renews the lease and writes the status, which shows that the mesh is alive. Ignores a full disk."""
        with contextlib.suppress(OSError):
            await self.thread.do(self._lease.renew)
            await self.thread.do(partial(write_json, self._paths.state, status, indent=None))

    async def is_stop_requested(self) -> bool:
        return await self.thread.do(partial(consume_flag, self._paths.stop))

    async def is_save_requested(self) -> bool:
        return await self.thread.do(partial(consume_flag, self._paths.save))

    async def injections(self) -> list[InjectRequest]:
        on_error: Callable[[str], None] = partial(log.warning, "%s")
        return await self.thread.do(lambda: list(consume_injections(self._paths, on_error)))

    def close(self, status: dict[str, Any], code: int) -> None:
        """Writes the last status, and releases the lease with the exit code. Blocks for a limited time."""
        self.recorder.writer.close()
        self.thread.post(partial(write_json, self._paths.state, status, indent=None))
        self.thread.post(partial(self._lease.release, code))
        self.thread.post(self._lease.close)
        self.thread.drain(CLOSE_TIMEOUT)
        self.thread.close()
