"""The nodes available to a program, and how a process mesh is started on them."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Literal, Self

from slurm_ft.core.spec import Policy, ReplicaSpec
from slurm_ft.errors import EXIT_TRY_AGAIN, SpecError, UsageError
from slurm_ft.launch.base import Launcher
from slurm_ft.launch.local.launcher import LocalLauncher
from slurm_ft.launch.local.launcher import hosts as local_hosts
from slurm_ft.launch.node_assignment import NodeAssignment, assign
from slurm_ft.launch.slurm.srun import SrunLauncher
from slurm_ft.launch.slurm.srun_command import site_allocation
from slurm_ft.mesh.allocated_job import AllocatedJob, RunFolders
from slurm_ft.mesh.calls.runtime import outcome_of
from slurm_ft.mesh.calls.state import MeshState
from slurm_ft.mesh.errors import MeshFailure
from slurm_ft.mesh.extent import Extent
from slurm_ft.mesh.holdings import Holdings
from slurm_ft.mesh.process_mesh import ProcessMesh
from slurm_ft.mesh.starter import HostOptions, MeshStarter
from slurm_ft.mesh.values import log
from slurm_ft.node.rank_command import MESH_WORKER
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import secrets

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
        environ: The environment variables that describe the Slurm job, or None for a local allocation.
        runs: The directory for the run folders of its meshes. Empty for the default of `processes`.
        is_remote: Whether this process runs outside of the job.
        is_repeatable: Whether its program is called again after a requeue or the loss of its node.
        name: The name of a part from `split`, and otherwise empty.
        job_hosts: For a part, the nodes of the whole allocation.
        resources: What `release` closes after it has stopped the meshes.
    """

    hosts: tuple[str, ...]
    kind: str
    address: str
    job_id: str = ""
    environ: Mapping[str, str] | None = field(default=None, repr=False)
    runs: str = ""
    is_remote: bool = False
    is_repeatable: bool = False
    name: str = ""
    job_hosts: tuple[str, ...] = field(default=(), repr=False)
    resources: contextlib.ExitStack = field(default_factory=contextlib.ExitStack, init=False, repr=False, compare=False)
    _holdings: Holdings = field(default_factory=Holdings, init=False, repr=False, compare=False)

    @property
    def _job(self) -> AllocatedJob:
        hosts = self.job_hosts or self.hosts
        return AllocatedJob(
            hosts, self.kind, self.address, self.job_id, self.environ, self.runs, self.is_remote, self.is_repeatable
        )

    @property
    def _starter(self) -> MeshStarter:
        return MeshStarter(self.hosts, self._job, self._holdings, self.launcher, self._why_job_ends)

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
    def here(environ: Mapping[str, str] | None = None) -> Allocation:
        """Returns the allocation of the Slurm job in which this process runs.

        The job is cancelled if Slurm removes this node while a mesh or a `SlurmFTJob` is open, but never because the
        program has ended. If the node has gone silent, as after a power loss, the cancellation takes over five minutes.

        Args:
            environ: The environment variables that describe the job. Default: `os.environ`.

        Raises:
            UsageError: The process is not running in a Slurm job.
        """
        # These imports are slow, and local meshes skip them.
        from slurm_ft.submit.batch_step import is_secondary_task
        from slurm_ft.submit.placement import allocation_placement

        job_environ = dict(os.environ if environ is None else environ)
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
        if self._job.is_local:
            return LocalLauncher()
        job = site_allocation(self._job.variables)
        return SrunLauncher(job, environ=self.environ if self.is_remote else None)

    def split(self, *, spares: int = 0, **nodes: int) -> dict[str, Allocation]:
        """Divides the nodes into parts whose meshes share no GPUs, as in `split(trainers=4, generators=2, spares=1)`.

        Leftover nodes are shared spares. A default mesh takes one when it needs it. A training mesh has only those that
        it reserves, with `processes(spares=...)`. A mesh gives them back when it stops.

        Args:
            spares: The minimum number of leftover nodes.
            **nodes: The number of nodes for each part.

        Returns:
            The parts by name. Releasing one stops only its meshes. A pickled copy of one has no shared spares.

        Raises:
            UsageError: The parts do not fit, or the allocation has running meshes or unreleased parts.
        """
        self._holdings.check_open()
        _validate_parts(nodes, spares, len(self.hosts))
        if not all(runtime.stopped for runtime in self._holdings.meshes):
            raise UsageError("a mesh is running on this allocation", "split it first, or stop the mesh")
        parts: dict[str, Allocation] = {}
        start = 0
        for name, count in nodes.items():
            part = replace(self, hosts=self.hosts[start : start + count], name=name, job_hosts=self._job.hosts)
            parts[name] = self.resources.enter_context(part)
            start += count
        self._holdings.divide({name: part._holdings for name, part in parts.items()}, leftover=self.hosts[start:])
        return parts

    def release(self) -> None:
        """Stops the meshes on these nodes. Ends the job if `Cluster.allocate` has submitted it, except in a part.

        Raises:
            UsageError: A failure has left a training unfinished, and the program has not looked at its call's errors.
        """
        self.__exit__()

    def check_job(self) -> None:
        """Asks Slurm whether the job has ended, and if so, stops the meshes."""
        if why := self._why_job_ends():
            self._holdings.close(EXIT_TRY_AGAIN, why)

    def _why_job_ends(self) -> str | None:
        """Asks Slurm about the job. Each mesh holds this method, which keeps `resources` from being collected."""
        return self._job.why_ends()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object = None, error: BaseException | None = None, trace: object = None) -> None:
        if os.getpid() != self._holdings.owner:  # a forked child that exits must not end its parent's job
            return
        with self.resources:
            self._holdings.close(*outcome_of(error))
            for runtime in self._holdings.meshes:
                self.resources.callback(runtime.check_training)  # also if that of another mesh raises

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
        restart: Literal["process", "replica"] = "process",
        run_dir: str | Path | None = None,
        image: str = "",
    ) -> ProcessMesh:
        """Starts worker processes on the nodes without waiting for them. Calls wait until the workers are up.

        A default mesh has no controller, and warns once of the policy fields and settings that need a controller, and
        of `last_save()`. Its program may be suspended for six minutes. Its processes end at once if the program dies,
        and after 10 s if their node cannot reach the program.

        For a training mesh, this returns once the controller is up, in a job step on the first node. Training goes on
        while the program is suspended, but a restarted replica waits for its call. As under torchrun, a restart reads
        edited files anew.

        Args:
            per_host: The dimensions within a node and their sizes. Default: `{"gpu": 1}`.
            replicas: The number of equal groups into which the nodes are divided. Leftover nodes become spares.
            spares: The number of nodes reserved to replace failed ones. A part takes them from the shared spares, if
                `split` has left any.
            name: The name of the mesh in logs and errors. In a part, the default is the name of the part.
            preload: Modules to import once per node before the workers are forked, such as `("torch",)`.
            environment: Extra environment variables for every worker.
            policy: Restart budgets and timeouts. Default: `Policy()`.
            owner: An object whose `__supervise__(failure)` method, if it has one, is the last failure handler. See
                `ProcessMesh.on_failure`.
            folder: The directory in which the run folder, `mesh-...`, is created. All nodes must share it. Default:
                that of the `Cluster`, or else `$SLURM_FT_RUNS` or `runs`. With `Allocation.local`, the default is a
                temporary directory that is removed when the mesh stops.
            fault_hook: Called with each failure that is propagated instead of recovered. The default logs it.
            restart: What a failure restarts. `"replica"` creates a *training mesh*, whose processes are the ranks of an
                ordinary run, with its controller, checkpoints and hang detection. Its run folder is always kept.
            run_dir: The run folder of a training mesh. Pass an existing one to resume. In a program that is called
                again, the default is `<name>-<job ID>` in `folder`.
            image: The container image for the processes of a training mesh. Default: the setting `image`. It needs
                cloudpickle, and the same minor version of Python as this program.

        Returns:
            A mesh with the dimensions `replica` and `host`, followed by those of `per_host`.

        Raises:
            SpecError: The shape is invalid or needs more nodes. The error lists every problem.
            UsageError: The allocation was released or split, or its job has ended.
            LaunchError: The mesh cannot be started.
            TryAgain: The job has lost more nodes than a training mesh has spares.
        """
        self._holdings.check_open()
        _validate_types(per_host, preload, environment, policy)
        per_host = dict(per_host or {"gpu": 1})
        _validate_shape(per_host, replicas, spares)
        _validate_options(restart, has_run_options=bool(run_dir or image))
        if self.name and name == "mesh":
            name = self.name
        shared = self._holdings.pool.share_of(spares)
        layout = self._assign_nodes(replicas, own_spares=spares - shared)
        extent = Extent(("replica", "host", *per_host), (replicas, len(layout.replicas[0]), *per_host.values()))
        policy = policy or Policy()
        variables = dict(environment or {})
        folders = RunFolders(self._job, folder)
        if restart == "replica":
            taken = [run.paths.root for run in self._holdings.training_runs]
            paths = RunPaths(run_dir or folders.for_training_mesh(name, taken))
            mesh_state = MeshState(name, paths, layout, extent, policy)
            command = (sys.executable, *MESH_WORKER, *preload)
            # A restart must not be given an old copy of a file that the client has rewritten between two calls.
            replica = ReplicaSpec(command, environment=variables, image=image, pin_files=False)
            spec = mesh_state.run_spec(replica, self.kind)
            return self._starter.start_training_mesh(mesh_state, spec, owner, fault_hook, shared)

        mesh_id = secrets.token_hex(4)
        paths = RunPaths(folders.for_default_mesh(mesh_id))
        mesh_state = MeshState(name, paths, layout, extent, policy)
        options = HostOptions(list(preload), variables, folders.is_temporary)
        return self._starter.start_default_mesh(mesh_state, mesh_id, options, owner, fault_hook, shared)

    def _assign_nodes(self, replicas: int, own_spares: int) -> NodeAssignment:
        """Divides the nodes equally among the replicas. Raises SpecError if they are too few."""
        hosts_per_replica = max(1, (len(self.hosts) - own_spares) // replicas)
        return assign(self.hosts, replicas, hosts_per_replica, own_spares)


def _validate_types(per_host: Any, preload: object, environment: Any, policy: object) -> None:
    """Raises UsageError for the usual mistakes in the types of these arguments."""
    if per_host and isinstance(per_host, int):
        raise UsageError(f"per_host is {per_host}", f'name the dimension, as in {{"gpu": {per_host}}}')
    if preload and isinstance(preload, str):
        raise UsageError("preload is a string", f'pass a list of modules, as in ["{preload}"]')
    for name, value in dict(environment or {}).items():
        if not isinstance(value, str):
            raise UsageError(f"the variable {name} in environment is {value!r}", "pass a string")
    if policy and not isinstance(policy, Policy):
        raise UsageError(f"policy is a {type(policy).__name__}", "pass slurm_ft.Policy(...)")


def _validate_parts(nodes: Mapping[str, int], spares: int, available: int) -> None:
    """Raises UsageError unless the parts and spares of a split fit into `available` nodes."""
    by_gpus = "to divide a node's GPUs, start one mesh, and spawn each role on a slice: `mesh.slice(gpu=slice(0, 4))`"
    if not nodes:
        raise UsageError("split needs at least one part", "name each, as in `split(trainers=2, generators=1)`")
    if not isinstance(spares, int) or spares < 0:
        raise UsageError(f"spares is {spares!r}", "use 0 or more")
    for name, count in nodes.items():
        if not isinstance(count, int) or count < 1:
            raise UsageError(f"the part {name} has {count!r} nodes", f"use 1 or more whole nodes; {by_gpus}")
    needed = sum(nodes.values()) + spares
    if needed > available:
        raise UsageError(f"the split needs {needed} nodes, but has {available}", f"allocate more nodes; {by_gpus}")


def _validate_options(restart: str, has_run_options: bool) -> None:
    """Raises UsageError for an unknown kind of mesh, or for options that this kind does not have."""
    if restart not in ("process", "replica"):
        raise UsageError(f"restart is {restart!r}", 'use "replica" for a training, or else "process"')
    if restart == "process" and has_run_options:
        raise UsageError("only a training mesh has a run_dir or an image", 'add restart="replica"')


def _validate_shape(per_host: Mapping[str, int], replicas: int, spares: int) -> None:
    """Raises SpecError with every problem of a mesh's shape."""
    problems = []
    for label, size in per_host.items():
        if size < 1:
            problems.append((f"per_host dimension {label} has size {size}", "use 1 or more"))
    for label in per_host:
        if label in ("replica", "host"):
            hint = "rename it: every mesh already has replica and host"
            problems.append((f"per_host uses the reserved dimension name {label}", hint))
    if replicas < 1:
        problems.append((f"replicas is {replicas}", "use 1 or more"))
    if spares < 0:
        problems.append((f"spares is {spares}", "use 0 or more"))
    if problems:
        raise SpecError(problems)
