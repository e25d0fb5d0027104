"""Implements Monarch's job interface on a slurm-ft allocation."""

from __future__ import annotations

import logging
import os
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from slurm_ft.core.spec import Policy
from slurm_ft.errors import LaunchError, UsageError
from slurm_ft.mesh import Allocation
from slurm_ft.mesh.ignored import warn_of_ignored
from slurm_ft.mesh.wire import PEER_TIMEOUT_MS
from slurm_ft.monarch.slots import Slot, Slots
from slurm_ft.monarch.tls import copy_authority, prepare_client
from slurm_ft.run_folder.paths import RunPaths

CLIENT_FOLDER = prepare_client(os.environ)  # Monarch reads the certificate when it is first imported

import monarch.actor  # noqa: E402
from monarch.actor import attach_to_workers, enable_transport  # noqa: E402
from monarch.config import configure  # noqa: E402
from monarch.job import JobState, JobTrait  # noqa: E402

log = logging.getLogger(__name__)


class SlurmFTJob(JobTrait):  # type: ignore[misc]  # mypy does not follow Monarch's types
    """A Monarch job whose worker loops slurm-ft monitors and restarts.

    Create it before any other use of Monarch, because a process can select its transport (mutual TLS) only once.

    Args:
        meshes: The number of nodes for each mesh name. Nodes are assigned in this order, with spares last.
        spares: The number of nodes reserved to replace failed ones.
        cluster: "slurm" uses the nodes of the current Slurm job, and "local" simulates nodes on this machine. "auto"
            selects "slurm" inside a job.
        folder: A directory for logs and keys that all nodes share. Default: `runs/monarch-JOBID` in a Slurm job,
            otherwise a temporary directory.
        allocation: The nodes to use instead of those that `cluster` selects, as from `Cluster.allocate`.

    Raises:
        UsageError: The allocation has too few nodes.
    """

    def __init__(
        self,
        meshes: Mapping[str, int],
        spares: int = 0,
        cluster: str = "auto",
        folder: str | Path | None = None,
        *,
        allocation: Allocation | None = None,
    ) -> None:
        super().__init__()
        self._meshes = dict(meshes)
        self._count = sum(self._meshes.values())
        if allocation is None:
            slurm = "SLURM_JOB_ID" in os.environ if cluster == "auto" else cluster == "slurm"
            allocation = Allocation.here() if slurm else Allocation.local(self._count + spares)
        self._hosts = list(allocation.hosts)
        self._address = allocation.address
        self._allocation = allocation
        allocation.resources.callback(self.close)
        if allocation.job_id or allocation.runs:
            folder = folder or Path(allocation.runs or "runs", f"monarch-{allocation.job_id or f'L{os.getpid()}'}")
        folder = folder or tempfile.mkdtemp(prefix="slurm-ft-monarch-")
        self._slots: Slots | None = None
        if len(self._hosts) < self._count + spares:
            raise UsageError(
                f"the job needs {self._count} nodes and {spares} spares, but the allocation has {len(self._hosts)}",
                "request more nodes from Slurm, or use smaller meshes",
            )
        self._hosts = self._hosts[: self._count + spares]
        self._paths = RunPaths(folder)

    # --- Monarch's interface ---------------------------------------------------------------------------------

    def state(self, cached_path: str | None = None) -> JobState:
        """Returns a Monarch `JobState` with a new HostMesh for each mesh name, over the current worker loops.

        Args:
            cached_path: Ignored. The job is never cached on disk, because no other process can take it over.

        Raises:
            LaunchError: A worker loop failed to start or restart.
        """
        return super().state(cached_path=None)

    def _create(self, client_script: str | None) -> None:
        if client_script is not None:
            raise UsageError("SlurmFTJob does not support client_script", "run the client inside the allocation")
        warn_of_ignored("SlurmFTJob", Policy())
        self._paths.create()
        copy_authority(CLIENT_FOLDER, self._paths.secret)
        url_host = f"[{self._address}]" if ":" in self._address else self._address
        enable_transport(f"tls://{url_host}:0")
        # Shorter timeouts are a fallback for calls that do not use `Slot.race`.
        configure(get_proc_state_max_idle="5s", get_actor_state_max_idle="5s")
        pause = f"{PEER_TIMEOUT_MS}ms"  # each of these would end the actors of a suspended client
        configure(mesh_orphan_timeout=pause, message_delivery_timeout=pause, supervision_watchdog_timeout=pause)
        allocation = self._allocation
        self._slots = Slots(self._paths, allocation.launcher, self._hosts, self._count, self._address, notify=log.info)
        if allocation.environ and not allocation.runs:  # the job of a Cluster has its holders already
            self._slots.tether.guard_script(allocation.hosts, allocation.environ, self._paths.root)

    def _state(self) -> JobState:
        """Attaches new meshes to the current worker loops. Raises LaunchError if a loop does not start."""
        slots = self.slots
        assert self._slots is not None
        meshes = {}
        first = 0
        for name, size in self._meshes.items():
            members = slots[first : first + size]
            addresses = [slot.address for slot in members]
            first += size
            generation = "-".join(str(slot.incarnation) for slot in slots)
            meshes[name] = attach_to_workers(ca="trust_all_connections", workers=addresses, name=f"{name}-{generation}")
            self._slots.attached.append((meshes[name], members))
        return JobState(meshes)

    def can_run(self, spec: JobTrait) -> bool:
        """Returns False: the worker loops of a cached job belong to another process and cannot be reused."""
        return False

    def _kill(self) -> None:
        self.close()

    # --- Extensions ------------------------------------------------------------------------------------------

    @property
    def folder(self) -> Path:
        """The directory that holds the job's logs and keys."""
        return self._paths.root

    @property
    def slots(self) -> list[Slot]:
        """All slots in mesh order. Starts the job if necessary and blocks until every slot is up.

        Raises:
            LaunchError: A slot did not start within 60 s or has exhausted its restart budget.
        """
        if self._slots is None:
            self.apply()
        assert self._slots is not None
        return self._slots.current()

    def replacement(self, slot: Slot) -> Slot:
        """Waits until the replacement for a lost slot is up and returns it.

        Args:
            slot: The lost slot.

        Raises:
            LaunchError: No replacement started within 60 s, or the restart budget is exhausted.
        """
        if self._slots is None:
            raise LaunchError("the job was closed")
        return self._slots.replacement(slot)

    def close(self) -> None:
        """Stops all worker loops and their job steps. Lets idle actors finish their files first."""
        if self._slots is None:
            return
        hook = monarch.actor.unhandled_fault_hook
        slots = self._slots

        def on_fault(failure: Any) -> None:
            """An actor that is too busy to stop must not interrupt the program. Its fault may arrive much later."""
            if self._slots is slots or "cleanup error" in failure.report():
                log.warning("at the job's end: %s", failure.report())
            else:
                hook(failure)

        monarch.actor.unhandled_fault_hook = on_fault
        try:
            slots.close()
        finally:
            self._slots = None

    def __enter__(self) -> SlurmFTJob:
        return self

    def __exit__(self, *error: Any) -> None:
        self.close()
