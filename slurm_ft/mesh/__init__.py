"""Named dimensions over the hosts of an allocation, and processes along them that Python code can call.

    client process    user's thread ── mesh.call(...) ──> the mesh's own thread: one asyncio loop
                                                             │ ZeroMQ under CURVE, one message a host
    host process      one per host, started by srun (or locally): host.py
                         │ forks workers from a zygote     │ Unix socket, the message's bytes as they came
    worker processes  worker.py: unpickles, runs, answers

Nothing is unpickled but by a worker and by the thread that asks for a result, and both got the bytes over an
authenticated channel.
"""

from __future__ import annotations

import importlib
from typing import Any

_WHERE = {
    "Action": "decisions",
    "Actor": "actor",
    "ActorError": "errors",
    "ActorMesh": "actor_mesh",
    "Allocation": "allocation",
    "CallTimeout": "errors",
    "Context": "worker_context",
    "Extent": "extent",
    "Future": "future",
    "MeshError": "errors",
    "MeshFailure": "errors",
    "MeshView": "worker_context",
    "NotPicklable": "errors",
    "PayloadTooLarge": "errors",
    "Point": "extent",
    "ProcessMesh": "process_mesh",
    "Region": "extent",
    "ResultError": "errors",
    "SupervisionError": "errors",
    "ValueMesh": "values",
    "context": "worker_context",
    "current_mesh": "worker_context",
    "current_rank": "worker_context",
    "endpoint": "actor",
}
__all__ = list(_WHERE)


def __getattr__(name: str) -> Any:
    if name not in _WHERE:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_WHERE[name]}"), name)


def __dir__() -> list[str]:
    return sorted([*globals(), *_WHERE])
