"""Answers `slurm-ft stop`, `cancel`, `save` and `inject` for a mesh, and keeps its status up to date."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from slurm_ft.controller.requests import InjectRequest
from slurm_ft.core.events import Kind
from slurm_ft.errors import UsageError
from slurm_ft.mesh.actors.ignored import REMEDY
from slurm_ft.mesh.actors.recorder import MeshRecorder
from slurm_ft.mesh.actors.run_files import RunFiles
from slurm_ft.mesh.calls.state import MeshState, ProcessState
from slurm_ft.wire.protocol import FaultRequest

POLL_INTERVAL = 1.0
FAULTS = ("kill", "term", "segv", "agent", "host", "partition")
"""The others need a controller, or cause a hang, which only the timeout of a call can detect."""


async def serve(mesh_state: MeshState, files: RunFiles, history: MeshRecorder, stop: Callable[[], None]) -> None:
    """Publishes the status and answers requests, until it is canceled."""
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
        await asyncio.sleep(POLL_INTERVAL)


def _inject(mesh_state: MeshState, request: InjectRequest) -> None:
    """Sends a fault to the node of its rank. Raises UsageError if it cannot be injected."""
    if request.kind not in FAULTS or request.replica is None:
        raise UsageError(f"a mesh does not support the fault `{request.kind}`; use one of {', '.join(FAULTS)}")
    if request.replica not in range(mesh_state.replicas):
        raise UsageError(f"there is no replica {request.replica}")
    processes = mesh_state.processes_of_replica(request.replica)
    if request.rank not in range(len(processes)) or processes[request.rank].state is not ProcessState.UP:
        raise UsageError(f"rank {request.rank} of replica {request.replica} is not running")
    mesh_state.send_command(processes[request.rank], "inject", fault=request.kind, seconds=request.seconds)
