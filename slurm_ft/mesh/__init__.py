"""Process meshes: call Python functions and actors in processes across a Slurm allocation.

A mesh arranges its processes along named dimensions, such as replica, host and gpu. A call takes this path:

    client            the user's program; a background thread runs the mesh's event loop
      │  ZeroMQ with CURVE encryption, one message per node
    host process      one per node, started by srun or locally; forks the workers from a zygote
      │  Unix socket; payloads are forwarded unchanged
    worker process    unpickles the call, runs it and sends the result

Only workers and the client thread that requests a result unpickle data. Both receive it over an authenticated channel.

The modules in this folder are the public API, the worker, and the start of a job. Stored results name the API's classes
in pickles, so those must not move. The subfolders are private:

    calls/        the client's event loop, which routes the calls of both kinds of mesh
    training/     the training mesh, whose replicas the controller restarts
    actors/       the default mesh, whose processes the client restarts
    transport/    the sockets between the client, the nodes and the workers
    lifetime/     ends a job whose client is gone
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from slurm_ft.util.lazy import lazy_names

if TYPE_CHECKING:
    from slurm_ft.mesh.actor import Actor, endpoint
    from slurm_ft.mesh.actor_mesh import ActorMesh, Endpoint
    from slurm_ft.mesh.allocation import Allocation
    from slurm_ft.mesh.caller import Arrival, Options, Stream
    from slurm_ft.mesh.decisions import Action
    from slurm_ft.mesh.errors import (
        ActorError,
        CallTimeout,
        MeshError,
        MeshFailure,
        NotPicklable,
        PayloadTooLarge,
        RestoreError,
        ResultError,
        SupervisionError,
        TrainingFinished,
    )
    from slurm_ft.mesh.extent import Extent, Point, Region
    from slurm_ft.mesh.future import Future
    from slurm_ft.mesh.memory import lasting_memory
    from slurm_ft.mesh.process_mesh import ProcessMesh
    from slurm_ft.mesh.rank import as_rank
    from slurm_ft.mesh.restore import Restore
    from slurm_ft.mesh.values import ValueMesh
    from slurm_ft.mesh.worker_context import Context, MeshView, context, current_mesh, current_rank

__all__ = [
    "Action",
    "Actor",
    "ActorError",
    "ActorMesh",
    "Allocation",
    "Arrival",
    "CallTimeout",
    "Context",
    "Endpoint",
    "Extent",
    "Future",
    "MeshError",
    "MeshFailure",
    "MeshView",
    "NotPicklable",
    "Options",
    "PayloadTooLarge",
    "Point",
    "ProcessMesh",
    "Region",
    "Restore",
    "RestoreError",
    "ResultError",
    "Stream",
    "SupervisionError",
    "TrainingFinished",
    "ValueMesh",
    "as_rank",
    "context",
    "current_mesh",
    "current_rank",
    "endpoint",
    "lasting_memory",
]

# Names are imported on first use, so that workers and actor definitions do not load ZeroMQ.
_MODULES = {
    "actor": ("Actor", "endpoint"),
    "actor_mesh": ("ActorMesh", "Endpoint"),
    "allocation": ("Allocation",),
    "caller": ("Arrival", "Options", "Stream"),
    "decisions": ("Action",),
    "errors": (
        "ActorError",
        "CallTimeout",
        "MeshError",
        "MeshFailure",
        "NotPicklable",
        "PayloadTooLarge",
        "RestoreError",
        "ResultError",
        "SupervisionError",
        "TrainingFinished",
    ),
    "extent": ("Extent", "Point", "Region"),
    "future": ("Future",),
    "memory": ("lasting_memory",),
    "process_mesh": ("ProcessMesh",),
    "rank": ("as_rank",),
    "restore": ("Restore",),
    "values": ("ValueMesh",),
    "worker_context": ("Context", "MeshView", "context", "current_mesh", "current_rank"),
}

if not TYPE_CHECKING:  # type checkers would accept any misspelled name
    __getattr__ = lazy_names(__name__, _MODULES)


def __dir__() -> list[str]:
    return sorted([*globals(), *__all__])
