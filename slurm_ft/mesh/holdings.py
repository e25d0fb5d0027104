"""What changes during the life of an `Allocation`, which is itself a frozen value: its meshes, parts and spares."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterator

from slurm_ft.errors import UsageError
from slurm_ft.mesh.calls.runtime import Runtime, get_loop
from slurm_ft.mesh.calls.state import MeshState
from slurm_ft.mesh.training.training_run import TrainingRun
from slurm_ft.mesh.values import log


class SparePool:
    """The spares that the parts of an allocation share.

    Attributes:
        hosts: All of them.
    """

    def __init__(self, hosts: tuple[str, ...] = ()) -> None:
        self.hosts = hosts
        self._free = list(hosts)  # the meshes take from it on the event loop, and give back when they end

    @property
    def has_free(self) -> bool:
        return bool(self._free)

    def share_of(self, spares: int) -> int:
        """Returns how many of a mesh's spares come from this pool. Raises UsageError if it is too small."""
        available = len(self.hosts)
        if 0 < available < spares:
            raise UsageError(f"spares is {spares}, but the parts share only {available}", "leave more over in `split`")
        return spares if available else 0

    @contextlib.contextmanager
    def reserving(self, mesh_state: MeshState, count: int) -> Iterator[None]:
        """Reserves up to `count` shared spares, and gives them back if the block raises.

        A shortage only causes a warning, because an earlier failure must not keep a mesh from starting.
        """

        async def reserve() -> None:
            mesh_state.shared_spares = self._free
            mesh_state.borrow_spares(count)

        get_loop().run(reserve())
        if missing := count - len(mesh_state.borrowed):
            log.warning("mesh %s lacks %d of its spares, which other meshes have taken", mesh_state.name, missing)
        try:
            yield
        except BaseException:
            mesh_state.return_spares()
            raise


class Holdings:
    """The mutable state of one allocation or part.

    Attributes:
        owner: The ID of the process that has created it.
        meshes: The meshes that are running, or may still have a failure to report.
        pool: The shared spares.
        training_runs: The runs of all training meshes so far. Parts share the list, because a requeue waits for all.
    """

    def __init__(self) -> None:
        self.owner = os.getpid()
        self.meshes: list[Runtime] = []
        self.pool = SparePool()
        self.training_runs: list[TrainingRun] = []
        self._parts: dict[str, Holdings] = {}
        self._is_closed = threading.Event()

    @property
    def is_closed(self) -> bool:
        return self._is_closed.is_set()

    def check_open(self) -> None:
        """Raises UsageError if the allocation was released, or is split into parts that were not."""
        if self.is_closed:
            raise UsageError("the allocation was released, or its job has ended", "get a new one")
        if parts := ", ".join(name for name, part in self._parts.items() if not part.is_closed):
            raise UsageError(f"the allocation is split into {parts}", "use one of these parts, or release them all")

    def add_mesh(self, runtime: Runtime) -> None:
        """Records a started mesh, and forgets the stopped ones that have nothing to report."""
        needed = [each for each in self.meshes if not each.stopped or each.has_unnoticed_failure]
        self.meshes[:] = [*needed, runtime]

    def divide(self, parts: dict[str, Holdings], leftover: tuple[str, ...]) -> None:
        """Replaces the parts by these new ones. They share the `leftover` nodes, or else this one's spares."""
        pool = SparePool(leftover) if leftover else self.pool
        for part in parts.values():
            part.pool = pool
            part.training_runs = self.training_runs
        self._parts = parts

    def close(self, code: int, why: str) -> None:
        """Refuses new meshes, and stops those of the parts and then its own."""
        self._is_closed.set()
        for part in self._parts.values():
            part.close(code, why)
        for runtime in list(self.meshes):
            runtime.close(code, why)
