"""The API for code that runs in a mesh worker: its rank, its mesh and torch.distributed setup."""

from __future__ import annotations

import builtins
import contextvars
import datetime
import hashlib
import os
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from slurm_ft.errors import UsageError
from slurm_ft.mesh.extent import Extent, Point, Region

if TYPE_CHECKING:
    from slurm_ft.native import Communicator


@dataclass(frozen=True)
class MeshView:
    """A worker's view of a mesh. It describes the shape and can initialize torch.distributed, but cannot make calls.

    A `ProcessMesh` passed as a call argument arrives in the worker as a `MeshView`.

    Attributes:
        name: The name of the mesh.
        region: The processes that this view covers.
    """

    name: str
    region: Region

    @property
    def extent(self) -> Extent:
        """The names and sizes of the dimensions."""
        return self.region.extent

    @property
    def size(self) -> int:
        """The number of processes."""
        return self.region.size

    def slice(self, **selection: int | builtins.slice) -> MeshView:
        """Returns a view of the selected processes. See `Region.slice`."""
        return MeshView(self.name, self.region.slice(**selection))

    def split(self, **parts: tuple[str, ...] | int) -> MeshView:
        """Returns a view with dimensions split into several. See `Region.split`."""
        return MeshView(self.name, self.region.split(**parts))

    def flatten(self, name: str) -> MeshView:
        """Returns a view with a single dimension called `name`. See `Region.flatten`."""
        return MeshView(self.name, self.region.flatten(name))

    def rename(self, **names: str) -> MeshView:
        """Returns a view with renamed dimensions. See `Region.rename`."""
        return MeshView(self.name, self.region.rename(**names))

    @property
    def point(self) -> Point:
        """The coordinates of the calling process within this view.

        Raises:
            KeyError: The view does not contain the calling process.
        """
        index = context().rank.index
        for rank, member in enumerate(self.region):
            if member == index:
                return self.extent.point(rank)
        raise KeyError(f"this process (rank {index}) is not in the slice {self.extent}")

    def torch_device_mesh(self, backend: str = "", timeout: float = 60.0) -> Any:
        """Initializes torch.distributed across the processes of this view.

        This is a collective: all processes of the view must run it within the same sync call. It replaces any existing
        process group and uses a new TCPStore. It can therefore be repeated after a restart without reading stale keys
        or waiting for dead processes.

        Args:
            backend: The torch.distributed backend. Default: gloo, plus nccl (RCCL on AMD) if GPUs are available.
            timeout: Timeout in seconds for the rendezvous and for the process group.

        Returns:
            A torch `DeviceMesh` with the dimensions of this view.

        Raises:
            MeshError: Another process failed during the rendezvous.
            TimeoutError: Another process did not join in time.
            ImportError: torch is not installed.
        """
        import torch
        import torch.distributed as dist
        from torch.distributed.device_mesh import init_device_mesh

        current = context()
        rank = self.point.rank
        store_timeout = datetime.timedelta(seconds=timeout)
        has_gpus = torch.cuda.is_available()
        if has_gpus:
            torch.cuda.set_device(int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
        _destroy_process_group()
        if rank == 0:
            store = dist.TCPStore(current.address, 0, is_master=True, wait_for_workers=False, timeout=store_timeout)
            meet(list(self.region), f"{current.address} {store.port}", timeout)
        else:
            address, port = meet(list(self.region), None, timeout).split()
            store = dist.TCPStore(address, int(port), is_master=False, timeout=store_timeout)
        backend_name = backend or ("cpu:gloo,cuda:nccl" if has_gpus else "gloo")
        dist.init_process_group(backend_name, store=store, rank=rank, world_size=self.size, timeout=store_timeout)
        return init_device_mesh("cuda" if has_gpus else "cpu", self.region.sizes, mesh_dim_names=self.region.labels)

    def communicator(self, dimension: str = "", timeout: float = 60.0) -> Communicator:
        """Creates a native communicator: with RCCL or NCCL on GPUs, and otherwise with the host library.

        This is a collective: all its processes must run it within the same sync call. When one of them is lost, the
        others' collectives raise a `NativeError`. On GPUs, one that is running may instead end with wrong values, so
        discard the results of a call that has failed in any process. Call it again in all of them to get a new one.

        Before you create the new communicator, abort any that you have derived with `split` or `shrink`. The library
        can notice a loss before the mesh does. A call that reaches the lost process before `ProcessMesh.generation` has
        risen fails, so repeat it. The host library uses shared memory, and cannot span nodes.

        Args:
            dimension: The processes that differ only in this dimension form a group, ranked by their coordinate in it.
                Default: all processes of this view.
            timeout: Seconds to wait for the other processes.

        Returns:
            A `slurm_ft.native.Communicator` that is ready for collectives.

        Raises:
            UsageError: The dimension is unknown, or the group spans nodes although there is no GPU.
            MeshError: Another process failed during the rendezvous.
            TimeoutError: Another process did not join in time.
            NativeError: There is no native library, or it has failed.
        """
        from slurm_ft.mesh import communicators

        labels = self.region.labels
        if dimension and dimension not in labels:
            raise UsageError(f"the mesh has no dimension {dimension}", f"use one of {', '.join(labels)}")
        fixed = {label: self.point[label] for label in labels if dimension not in ("", label)}
        members = list(self.region.slice(**fixed))
        return communicators.create(members, context().rank.index, partial(meet, members, timeout=timeout), timeout)


@dataclass(frozen=True)
class Context:
    """Describes the current worker process and the call that it is running.

    Attributes:
        rank: The coordinates of the process in the whole mesh. They survive restarts.
        mesh: The mesh or slice on which the call was made.
        host: The node name.
        address: The node's IP address on the route to the client.
        local_rank: The index of the process on its node.
        incarnation: Starts at 0 and increases whenever the process is restarted.
        call: The ID of the running call.
        rendezvous: The barrier function `(key, ranks, value, timeout)` that `torch_device_mesh` uses. It blocks until
            all `ranks` of the running call have joined under `key`. One rank supplies `value`, the others pass None,
            and it returns that value to all of them.
    """

    rank: Point
    mesh: MeshView
    host: str
    address: str
    local_rank: int
    incarnation: int
    call: int = 0
    rendezvous: Callable[[str, list[int], str | None, float], str] | None = field(
        default=None, repr=False, compare=False
    )

    @property
    def message_rank(self) -> Point:
        """The coordinates of the process within the called mesh or slice. Same as `current_rank()`."""
        return self.mesh.point


_context: contextvars.ContextVar[Context] = contextvars.ContextVar("slurm_ft_mesh_context")


def set_context(value: Context) -> None:
    """Sets the context for the call that the worker is about to run."""
    _context.set(value)


def context() -> Context:
    """Returns the `Context` of the running call.

    Raises:
        UsageError: The caller is not in a mesh worker, or is in a thread that user code started.
    """
    try:
        return _context.get()
    except LookupError:
        raise UsageError(
            "this thread is not running a mesh call",
            "use this inside an actor or a function passed to `mesh.call`, not in a thread that you started",
        ) from None


def current_rank() -> Point:
    """Returns the coordinates of this process within the called mesh or slice, as in Monarch.

    Ranks start at 0 in every slice. Use `context().rank` for the coordinates in the whole mesh.

    Raises:
        UsageError: The caller is not running as part of a mesh call.
    """
    return context().message_rank


def current_mesh() -> MeshView:
    """Returns the mesh or slice on which the running call was made.

    Raises:
        UsageError: The caller is not running as part of a mesh call.
    """
    return context().mesh


_meetings: dict[int, Counter[str]] = {}
"""How often each group has met in the running call."""


def meet(members: Sequence[int], value: str | None, timeout: float) -> str:
    """Blocks until `members`, which are indices in the whole mesh, have called it. Returns the one `value` given."""
    current = context()
    assert current.rendezvous is not None
    if current.call not in _meetings:
        _meetings.clear()
    counts = _meetings.setdefault(current.call, Counter())
    group = hashlib.sha256(repr(list(members)).encode()).hexdigest()[:16]
    counts[group] += 1
    return current.rendezvous(f"{current.call}/{counts[group]}/{group}", list(members), value, timeout)


def _destroy_process_group() -> None:
    """Destroys the existing process group, if any, without waiting for peers that may be dead."""
    import torch.distributed as dist

    if not dist.is_initialized():
        return
    abort = getattr(dist.distributed_c10d, "_abort_process_group", None)
    if abort is not None:
        abort()
    if dist.is_initialized():
        dist.destroy_process_group()
