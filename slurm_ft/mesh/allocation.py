"""The nodes available to a program, and how a process mesh is started on them."""

from __future__ import annotations

import contextlib
import math
import os
import secrets
import sys
import tempfile
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, Self

from slurm_ft import env
from slurm_ft.core import timeouts
from slurm_ft.core.spec import Policy
from slurm_ft.errors import EXIT_TRY_AGAIN, SpecError, UsageError
from slurm_ft.launch.base import Launcher, Session
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.local.launcher import LocalLauncher
from slurm_ft.launch.local.launcher import hosts as local_hosts
from slurm_ft.launch.node_assignment import assign
from slurm_ft.launch.slurm.srun import SrunLauncher
from slurm_ft.launch.slurm.srun_command import array_task, site_allocation
from slurm_ft.mesh.call import Call
from slurm_ft.mesh.caller import next_id
from slurm_ft.mesh.errors import MeshFailure
from slurm_ft.mesh.extent import Extent
from slurm_ft.mesh.process_mesh import ProcessMesh
from slurm_ft.mesh.run_files import RunFiles
from slurm_ft.mesh.runtime import STOP_GRACE, Runtime, outcome_of
from slurm_ft.mesh.state import MeshState
from slurm_ft.mesh.values import log
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import JobView, SlurmClient, Unknown, cluster_of
from slurm_ft.util.files import write_json
from slurm_ft.wire.channel import make_keys

QUERY_TIMEOUT = 5.0
SEVERAL_CLIENTS = (
    "this program runs in several tasks of a job step, and each starts its own mesh on all nodes; "
    "to run it once, use Cluster.launch, or call it in the sbatch script without srun"
)


def default_fault_hook(failure: MeshFailure) -> None:
    """Logs an unrecovered failure. The next call to the failed process also raises it."""
    log.error("unrecovered failure: %s", failure.report())


@dataclass(frozen=True)
class Allocation:
    """A set of nodes on which process meshes can be started. Get one from `Cluster.allocate`, `here` or `local`.

    As a context manager, it calls `release` at the end of the block.

    Attributes:
        hosts: The node names.
        kind: "slurm" starts job steps with srun. "local" starts processes on this machine.
        address: The IP address at which the other nodes reach this one.
        job_id: The Slurm job ID. Empty for a local allocation.
        surroundings: The older name of `environ`.
        runs: The directory for the run folders of its meshes. Empty for the default of `processes`.
        is_remote: Whether this process runs outside of the job.
        resources: What `release` closes after it has stopped the meshes.
    """

    hosts: tuple[str, ...]
    kind: str
    address: str
    job_id: str = ""
    surroundings: Mapping[str, str] | None = field(default=None, repr=False)
    runs: str = ""
    is_remote: bool = False
    resources: contextlib.ExitStack = field(default_factory=contextlib.ExitStack, init=False, repr=False, compare=False)
    _owner: int = field(default_factory=os.getpid, init=False, repr=False, compare=False)
    _is_closed: threading.Event = field(default_factory=threading.Event, init=False, repr=False, compare=False)
    _meshes: list[Runtime] = field(default_factory=list, init=False, repr=False, compare=False)

    @property
    def environ(self) -> Mapping[str, str] | None:
        """The environment variables that describe the Slurm job, or None for a local allocation."""
        return self.surroundings

    @property
    def _is_local(self) -> bool:
        return backend_of(self.kind).is_one_machine

    @staticmethod
    def local(hosts: int = 1) -> Allocation:
        """Returns an allocation that simulates nodes on this machine.

        Args:
            hosts: The number of nodes to simulate.

        Raises:
            UsageError: `hosts` is less than 1.
        """
        if hosts < 1:
            raise UsageError(f"cannot create an allocation of {hosts} nodes", "use 1 or more")
        return Allocation(tuple(local_hosts(hosts)), "local", "127.0.0.1")

    @staticmethod
    def here(surroundings: Mapping[str, str] | None = None, *, environ: Mapping[str, str] | None = None) -> Allocation:
        """Returns the allocation of the Slurm job in which this process runs.

        Args:
            surroundings: The older name of `environ`.
            environ: The environment variables that describe the job. Default: `os.environ`.

        Raises:
            UsageError: The process is not running in a Slurm job.
        """
        # These imports are slow, and local meshes skip them.
        from slurm_ft.submit.batch_step import is_secondary_task
        from slurm_ft.submit.placement import allocation_placement

        if environ is None:
            environ = os.environ if surroundings is None else surroundings
        job_environ = dict(environ)
        try:
            job = allocation_placement(job_environ)
        except UsageError as error:
            raise UsageError(
                error.message, "run this program in an sbatch script or under salloc, or use Allocation.local()"
            ) from None
        if is_secondary_task(job_environ):
            log.warning("%s", SEVERAL_CLIENTS)
        return Allocation(job.hosts, "slurm", job.address, job.job_id, job_environ)

    def launcher(self) -> Launcher:
        """Returns the launcher that starts job steps on these nodes."""
        if self._is_local:
            return LocalLauncher()
        job = site_allocation(self.environ or os.environ)
        return SrunLauncher(job, environ=self.environ if self.is_remote else None)

    def release(self) -> None:
        """Stops the meshes on these nodes. Ends the job if `Cluster.allocate` has submitted it."""
        self.__exit__()

    def check_job(self) -> None:
        """Asks Slurm whether the job has ended, and if so, stops the meshes."""
        if why := self._why_job_ends():
            self._close(EXIT_TRY_AGAIN, why)

    def _why_job_ends(self) -> str:
        if self._is_local:
            return ""
        environ = self.environ or os.environ
        job = SlurmClient(timeout=QUERY_TIMEOUT, cluster=cluster_of(environ)).job(array_task(environ) or self.job_id)
        if isinstance(job, JobView) and job.state.is_ending:
            return f"job {self.job_id} has ended" + (f": {job.end_reason}" if job.end_reason else "")
        return f"job {self.job_id} has ended" if isinstance(job, Unknown) else ""

    def _close(self, code: int, why: str) -> None:
        self._is_closed.set()
        for runtime in list(self._meshes):
            runtime.stop(STOP_GRACE, code, why)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object = None, error: BaseException | None = None, trace: object = None) -> None:
        if os.getpid() != self._owner:  # a forked child that exits must not end its parent's job
            return
        with self.resources:
            self._close(*outcome_of(error))

    def __reduce__(self) -> tuple[Any, ...]:
        return Allocation, tuple(getattr(self, each.name) for each in fields(self) if each.init)

    def processes(
        self,
        per_host: Mapping[str, int] | None = None,
        *,
        replicas: int = 1,
        spares: int = 0,
        name: str = "mesh",
        preload: Sequence[str] = (),
        environment: Mapping[str, str] | None = None,
        policy: Policy | None = None,
        owner: object = None,
        folder: str | Path | None = None,
        fault_hook: Callable[[MeshFailure], object] = default_fault_hook,
    ) -> ProcessMesh:
        """Starts worker processes on the nodes without waiting for them. Calls wait until the workers are up.

        Args:
            per_host: The dimensions within a node and their sizes. Default: `{"gpu": 1}`.
            replicas: The number of equal groups into which the nodes are divided. Leftover nodes become spares.
            spares: The number of nodes reserved to replace failed ones.
            name: The name of the mesh in logs and errors.
            preload: Modules to import once per node before the workers are forked, such as `("torch",)`.
            environment: Extra environment variables for every worker.
            policy: Restart budgets and timeouts. Default: `Policy()`.
            owner: An object whose `__supervise__(failure)` method, if it has one, is the last failure handler. See
                `ProcessMesh.on_failure`.
            folder: The directory in which the run folder, `mesh-...`, is created. All nodes must share it. Default:
                that of the `Cluster`, or else `$SLURM_FT_RUNS` or `runs`. With `Allocation.local`, the default is a
                temporary directory that is removed when the mesh stops.
            fault_hook: Called with each failure that is propagated instead of recovered. The default logs it.

        Returns:
            A mesh with the dimensions `replica` and `host`, followed by those of `per_host`.

        Raises:
            SpecError: The shape is invalid or needs more nodes. The error lists every problem.
            UsageError: The allocation was released, or its job has ended.
            LaunchError: The mesh cannot be started.
        """
        if self._is_closed.is_set():
            raise UsageError("the allocation was released, or its job has ended", "get a new one")
        per_host = dict(per_host or {"gpu": 1})
        processes_per_host = math.prod(per_host.values())
        _validate_shape(per_host, replicas, spares)
        layout = assign(self.hosts, replicas, max(1, (len(self.hosts) - spares) // replicas), spares)
        extent = Extent(("replica", "host", *per_host), (replicas, len(layout.replicas[0]), *per_host.values()))
        mesh_id = secrets.token_hex(4)
        temporary = folder is None and self._is_local and not self.runs
        policy = policy or Policy()
        paths = RunPaths(self._default_directory(mesh_id) if folder is None else Path(folder) / f"mesh-{mesh_id}")
        paths.create()
        make_keys(paths)
        write_json(
            paths.mesh,
            {
                "name": name,
                "labels": extent.labels,
                "sizes": extent.sizes,
                "size": extent.size,
                "per_host": processes_per_host,
                "preload": list(preload),
                "environment": dict(environment or {}),
                "sys_path": [path or os.getcwd() for path in sys.path],
                "temporary": temporary,
                "client": os.getpid(),
                "rank_settings": _rank_settings(policy),
            },
            0o600,
        )
        mesh_state = MeshState(name, paths, layout, extent, policy)
        session = Session(mesh_id, self.job_id or f"L{os.getpid()}", self.hosts, task=array_task(self.environ or {}))
        files = RunFiles(mesh_state, self.kind, session)
        runtime = Runtime(mesh_state, files, mesh_id, self.launcher(), owner, fault_hook, temporary, self._why_job_ends)
        started = Call(next_id(), extent.region, "mesh startup")
        runtime.start(self.address, started)
        self._meshes[:] = [*(each for each in self._meshes if not each.stopped), runtime]
        return ProcessMesh(runtime, extent.region, started)

    def _default_directory(self, mesh_id: str) -> Path:
        if self._is_local:
            return Path(self.runs, f"mesh-{mesh_id}") if self.runs else Path(tempfile.mkdtemp(prefix="slurm-ft-mesh-"))
        job_environ = self.environ or os.environ
        return Path(self.runs or job_environ.get(env.RUNS) or "runs") / f"mesh-{self.job_id}-{mesh_id}"


def _rank_settings(policy: Policy) -> dict[str, object]:
    """Returns the fields of a `RankContext` that come from the policy (rank.py)."""
    return {
        "min_replicas": policy.min_replicas,
        "timeouts": timeouts.encode(timeouts.rank_timeouts(policy)),
        "quorum_retries": timeouts.quorum_retries(policy),
    }


def _validate_shape(per_host: Mapping[str, int], replicas: int, spares: int) -> None:
    problems = [
        (f"per_host dimension {label} has size {size}", "use 1 or more") for label, size in per_host.items() if size < 1
    ]
    problems += [
        (f"per_host uses the reserved dimension name {label}", "rename it: every mesh already has replica and host")
        for label in per_host
        if label in ("replica", "host")
    ]
    if replicas < 1:
        problems.append((f"replicas is {replicas}", "use 1 or more"))
    if spares < 0:
        problems.append((f"spares is {spares}", "use 0 or more"))
    if problems:
        raise SpecError(problems)
