"""What code inside a process of a mesh uses: actors, their endpoints, and where it is.

    class Trainer(Actor):
        def __init__(self, config): ...
        @endpoint
        def step(self, x): ...          # one at a time, in the process's main thread
        @endpoint
        async def status(self): ...     # several at a time, on the process's event loop

A sync endpoint runs in the main thread, where signal handlers and torch expect to be, and holds up the sync
calls behind it; an async one does not, and answers while a sync one is busy. One actor may have both.
"""

from __future__ import annotations

import contextvars
import datetime
import json
import os
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from slurm_ft.errors import UsageError
from slurm_ft.mesh.extent import Extent, Point, Region


@dataclass(frozen=True)
class MeshView:
    """A mesh as seen from inside one of its processes: its shape and a way to torch, no calls.

    A ProcessMesh that is sent to a process arrives as one of these.
    """

    name: str
    region: Region

    @property
    def extent(self) -> Extent:
        return self.region.extent

    @property
    def size(self) -> int:
        return self.region.size

    def slice(self, **selection: int | slice) -> MeshView:
        """A part of it."""
        return MeshView(self.name, self.region.slice(**selection))

    def split(self, **parts: tuple[str, ...] | int) -> MeshView:
        return MeshView(self.name, self.region.split(**parts))

    def flatten(self, name: str) -> MeshView:
        return MeshView(self.name, self.region.flatten(name))

    def rename(self, **names: str) -> MeshView:
        return MeshView(self.name, self.region.rename(**names))

    @property
    def point(self) -> Point:
        """Our own place in it. Raises KeyError when we are not in it."""
        index = context().rank.index
        for rank, place in enumerate(self.region):
            if place == index:
                return self.extent.point(rank)
        raise KeyError(f"place {index} is not in {self.extent}")

    def torch_device_mesh(self, backend: str = "", timeout: float = 60.0) -> Any:
        """Start torch.distributed over these processes and give the DeviceMesh with their dimensions.

        Every process of the mesh calls it within one call, as a collective. Each time a new store is made, so that it
        works again after a repair: nothing of an earlier attempt is met, and nobody waits for a process that was lost
        before. `backend` is gloo, and nccl (RCCL too) beside it where there are GPUs. `timeout` in seconds bounds the
        meeting. Raises MeshError when another of the processes is lost before all have met, TimeoutError when it does
        not come, ImportError without torch.
        """
        import torch
        import torch.distributed as dist
        from torch.distributed.device_mesh import init_device_mesh

        here, rank, within = context(), self.point.rank, datetime.timedelta(seconds=timeout)
        assert here.meet is not None
        gpus = torch.cuda.is_available()
        if gpus:
            torch.cuda.set_device(int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
        _leave_process_group()
        # One start is one key: the call, the processes, and how many starts of theirs the call has had before.
        places = json.dumps([self.region.sizes, self.region.strides, self.region.offset])
        key = f"{here.call}/{_starts(here.call, places)}/{places}"
        if rank == 0:
            store = dist.TCPStore(here.address, 0, is_master=True, wait_for_workers=False, timeout=within)
            here.meet(key, list(self.region), f"{here.address} {store.port}", timeout)
        else:
            address, port = here.meet(key, list(self.region), None, timeout).split()
            store = dist.TCPStore(address, int(port), is_master=False, timeout=within)
        chosen = backend or ("cpu:gloo,cuda:nccl" if gpus else "gloo")
        dist.init_process_group(chosen, store=store, rank=rank, world_size=self.size, timeout=within)
        return init_device_mesh("cuda" if gpus else "cpu", self.region.sizes, mesh_dim_names=self.region.labels)


@dataclass(frozen=True)
class Context:
    """Where the running code is.

    `rank` is the process's place in the whole mesh, which never changes; `mesh` is what was called: the
    mesh or a slice of it. `incarnation` grows when the process is started again.
    """

    rank: Point
    mesh: MeshView
    host: str
    address: str
    local_rank: int
    incarnation: int
    call: int = 0
    meet: Callable[[str, list[int], str | None, float], str] | None = field(default=None, repr=False, compare=False)

    @property
    def message_rank(self) -> Point:
        """Our place within what was called, counted from 0 in a slice too: Monarch's `current_rank()`."""
        return self.mesh.point


_context: contextvars.ContextVar[Context] = contextvars.ContextVar("slurm_ft_mesh_context")


def enter(value: Context) -> None:
    """Set the context of the code that runs next; for the process's own main loop."""
    _context.set(value)


def context() -> Context:
    """Where we are. Raises UsageError outside of a mesh's process."""
    try:
        return _context.get()
    except LookupError:
        raise UsageError(
            "this is not a process of a mesh, or a thread that the mesh does not know",
            "call it in a function that `mesh.call` runs, or in an actor",
        ) from None


def current_rank() -> Point:
    """Our place within what was called, as in Monarch."""
    return context().message_rank


def current_mesh() -> MeshView:
    """What was called: the mesh or the slice of it."""
    return context().mesh


_started: tuple[int, dict[str, int]] = (0, {})


def _starts(call: int, places: str) -> int:
    global _started
    if _started[0] != call:
        _started = (call, {})
    count = _started[1].get(places, 0)
    _started[1][places] = count + 1
    return count


def _leave_process_group() -> None:
    """That of an earlier start, without waiting for peers that may be dead."""
    import torch.distributed as dist

    if not dist.is_initialized():
        return
    abort = getattr(dist.distributed_c10d, "_abort_process_group", None)
    if abort is not None:
        abort()
    if dist.is_initialized():
        dist.destroy_process_group()
