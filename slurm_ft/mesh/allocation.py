"""The nodes available to a program, and how a process mesh is started on them."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Literal, Self

from slurm_ft import env
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.errors import EXIT_TRY_AGAIN, UsageError
from slurm_ft.launch.base import Launcher, Session
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.local.launcher import LocalLauncher
from slurm_ft.launch.local.launcher import hosts as local_hosts
from slurm_ft.launch.node_assignment import NodeAssignment, assign
from slurm_ft.launch.slurm.srun import SrunLauncher
from slurm_ft.launch.slurm.srun_command import array_task, site_allocation
from slurm_ft.mesh.actors.actor_runtime import ActorRuntime
from slurm_ft.mesh.actors.ignored import USED_FIELDS, used_policy, valid_settings, warn_of_ignored
from slurm_ft.mesh.actors.run_files import RunFiles
from slurm_ft.mesh.arguments import validate_options, validate_parts, validate_shape, validate_types
from slurm_ft.mesh.caller import next_id
from slurm_ft.mesh.calls.call import Call
from slurm_ft.mesh.calls.runtime import Runtime, get_loop, outcome_of
from slurm_ft.mesh.calls.state import Handler, MeshState
from slurm_ft.mesh.configuration import HostOptions, host_config, worker_config
from slurm_ft.mesh.errors import MeshFailure
from slurm_ft.mesh.extent import Extent
from slurm_ft.mesh.folders import RunFolders
from slurm_ft.mesh.lifetime.own_job import QUERY_TIMEOUT, OwnJob
from slurm_ft.mesh.process_mesh import ProcessMesh
from slurm_ft.mesh.training.training_run import TrainingRun
from slurm_ft.mesh.training.training_runtime import TrainingRuntime
from slurm_ft.mesh.values import log
from slurm_ft.node.rank_command import MESH_WORKER
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.settings.config import Settings
from slurm_ft.settings.defaults import with_settings
from slurm_ft.slurm.client import JobView, SlurmClient, Unknown, cluster_of
from slurm_ft.util import secrets
from slurm_ft.util.files import write_json
from slurm_ft.wire.channel import make_keys

SEVERAL_CLIENTS = (
    "this program runs in several tasks of a job step, and each starts its own mesh on all nodes; "
    "to run it once, use Cluster.launch, or call it in the sbatch script without srun"
)


def default_fault_hook(failure: MeshFailure) -> None:
    """Logs an unrecovered failure. The next call to the failed process also raises it."""
    log.error("unrecovered failure: %s", failure.report())


@dataclass(frozen=True)
class _SparePool:
    """The spares that the parts of an allocation share, and those among them that no mesh has taken."""

    hosts: tuple[str, ...] = ()
    free: list[str] = field(default_factory=list)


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
        is_repeatable: Whether its program is called again after a requeue or the loss of its node.
        name: The name of a part from `split`, and otherwise empty.
        job_hosts: For a part, the nodes of the whole allocation.
        resources: What `release` closes after it has stopped the meshes.
    """

    hosts: tuple[str, ...]
    kind: str
    address: str
    job_id: str = ""
    surroundings: Mapping[str, str] | None = field(default=None, repr=False)
    runs: str = ""
    is_remote: bool = False
    is_repeatable: bool = False
    name: str = ""
    job_hosts: tuple[str, ...] = field(default=(), repr=False)
    resources: contextlib.ExitStack = field(default_factory=contextlib.ExitStack, init=False, repr=False, compare=False)
    _owner: int = field(default_factory=os.getpid, init=False, repr=False, compare=False)
    _is_closed: threading.Event = field(default_factory=threading.Event, init=False, repr=False, compare=False)
    _meshes: list[Runtime] = field(default_factory=list, init=False, repr=False, compare=False)
    _training_runs: list[TrainingRun] = field(default_factory=list, init=False, repr=False, compare=False)
    _parts: list[Allocation] = field(default_factory=list, init=False, repr=False, compare=False)
    _pool: _SparePool = field(default_factory=_SparePool, init=False, repr=False, compare=False)

    @property
    def environ(self) -> Mapping[str, str] | None:
        """The environment variables that describe the Slurm job, or None for a local allocation."""
        return self.surroundings

    @property
    def _job_environ(self) -> Mapping[str, str]:
        """The variables of the Slurm job, or those of this process in a local allocation."""
        return self.environ or os.environ

    @property
    def _is_in_own_script(self) -> bool:
        """Whether this is the job of the user's own batch script, and not one that a `Cluster` has submitted."""
        return bool(self.environ) and not self.runs

    @property
    def _is_launched(self) -> bool:
        """Whether this process runs in a Slurm job that `Cluster.launch` has submitted."""
        return bool(self.environ and self.runs) and not self.is_remote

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

        The job is cancelled if Slurm removes this node while a mesh or a `SlurmFTJob` is open, but never because the
        program has ended. If the node has gone silent, as after a power loss, the cancellation takes over five minutes.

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
        job = site_allocation(self._job_environ)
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
        self._check_open()
        validate_parts(nodes, spares, len(self.hosts))
        if not all(runtime.stopped for runtime in self._meshes):
            raise UsageError("a mesh is running on this allocation", "split it first, or stop the mesh")
        leftover = self.hosts[sum(nodes.values()) :]
        pool = _SparePool(leftover, list(leftover)) if leftover else self._pool
        self._parts.clear()
        start = 0
        for name, count in nodes.items():
            hosts = self.hosts[start : start + count]
            start += count
            part = replace(self, hosts=hosts, name=name, job_hosts=self.job_hosts or self.hosts)
            object.__setattr__(part, "_pool", pool)
            object.__setattr__(part, "_training_runs", self._training_runs)  # a requeue waits for all of them
            self._parts.append(self.resources.enter_context(part))
        return {part.name: part for part in self._parts}

    def release(self) -> None:
        """Stops the meshes on these nodes. Ends the job if `Cluster.allocate` has submitted it, except in a part.

        Raises:
            UsageError: A failure has left a training unfinished, and the program has not looked at its call's errors.
        """
        self.__exit__()

    def check_job(self) -> None:
        """Asks Slurm whether the job has ended, and if so, stops the meshes."""
        if why := self._why_job_ends():
            self._close(EXIT_TRY_AGAIN, why)

    def _why_job_ends(self) -> str | None:
        """Asks Slurm about the job. Returns why it is ending or gone, or None."""
        if self._is_local:
            return None
        environ = self._job_environ
        slurm = SlurmClient(timeout=QUERY_TIMEOUT, cluster=cluster_of(environ))
        job = slurm.job(array_task(environ) or self.job_id)
        ended = f"job {self.job_id} has ended"
        if isinstance(job, Unknown):
            return ended
        if isinstance(job, JobView) and job.state.is_ending:
            return f"{ended}: {job.end_reason}" if job.end_reason else ended
        return None

    def _close(self, code: int, why: str) -> None:
        self._is_closed.set()
        for part in self._parts:
            part._close(code, why)
        for runtime in list(self._meshes):
            runtime.close(code, why)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object = None, error: BaseException | None = None, trace: object = None) -> None:
        if os.getpid() != self._owner:  # a forked child that exits must not end its parent's job
            return
        with self.resources:
            self._close(*outcome_of(error))
            for runtime in self._meshes:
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
        self._check_open()
        validate_types(per_host, preload, environment, policy)
        per_host = dict(per_host or {"gpu": 1})
        validate_shape(per_host, replicas, spares)
        validate_options(restart, has_run_options=bool(run_dir or image))
        if self.name and name == "mesh":
            name = self.name
        shared = self._shared_spares(spares)
        layout = self._assign_nodes(replicas, own_spares=spares - shared)
        extent = Extent(("replica", "host", *per_host), (replicas, len(layout.replicas[0]), *per_host.values()))
        policy = policy or Policy()
        variables = dict(environment or {})
        folders = RunFolders(folder, self.runs, self.job_id, self._job_environ, self._is_local, self.is_repeatable)
        if restart == "replica":
            taken = [run.paths.root for run in self._training_runs]
            paths = RunPaths(run_dir or folders.for_training_mesh(name, taken))
            mesh_state = MeshState(name, paths, layout, extent, policy)
            command = (sys.executable, *MESH_WORKER, *preload)
            # A restart must not be given an old copy of a file that the client has rewritten between two calls.
            replica = ReplicaSpec(command, environment=variables, image=image, pin_files=False)
            return self._start_run(mesh_state, mesh_state.run_spec(replica, self.kind), owner, fault_hook, shared)

        mesh_id = secrets.token_hex(4)
        paths = RunPaths(folders.for_default_mesh(mesh_id))
        mesh_state = MeshState(name, paths, layout, extent, policy)
        options = HostOptions(list(preload), variables, folders.is_temporary)
        with self._reserving(mesh_state, shared):
            runtime = self._new_actor_runtime(mesh_state, mesh_id, options, owner, fault_hook)
        started = Call(next_id(), extent.region, "mesh startup")
        runtime.start(self.address, started)
        return self._add_mesh(runtime, started)

    def _assign_nodes(self, replicas: int, own_spares: int) -> NodeAssignment:
        """Divides the nodes equally among the replicas. Raises SpecError if they are too few."""
        hosts_per_replica = max(1, (len(self.hosts) - own_spares) // replicas)
        return assign(self.hosts, replicas, hosts_per_replica, own_spares)

    def _check_open(self) -> None:
        """Raises UsageError if the allocation was released, or is split into parts that were not."""
        if self._is_closed.is_set():
            raise UsageError("the allocation was released, or its job has ended", "get a new one")
        if parts := ", ".join(part.name for part in self._parts if not part._is_closed.is_set()):
            raise UsageError(f"the allocation is split into {parts}", "use one of these parts, or release them all")

    def _shared_spares(self, spares: int) -> int:
        """Returns how many of a mesh's spares are not among `hosts`."""
        available = len(self._pool.hosts)
        if 0 < available < spares:
            raise UsageError(f"spares is {spares}, but the parts share only {available}", "leave more over in `split`")
        return spares if available else 0

    @contextlib.contextmanager
    def _reserving(self, mesh_state: MeshState, count: int) -> Iterator[None]:
        """Reserves up to `count` shared spares, and gives them back if the block raises.

        A shortage only causes a warning, because an earlier failure must not keep a mesh from starting.
        """

        async def reserve() -> None:
            mesh_state.shared_spares = self._pool.free
            mesh_state.borrow_spares(count)

        get_loop().run(reserve())
        if missing := count - len(mesh_state.borrowed):
            log.warning("mesh %s lacks %d of its spares, which other meshes have taken", mesh_state.name, missing)
        try:
            yield
        except BaseException:
            mesh_state.return_spares()
            raise

    def _start_run(
        self, mesh_state: MeshState, spec: RunSpec, owner: object, fault_hook: Handler, shared_spares: int = 0
    ) -> ProcessMesh:
        """Starts a mesh whose processes are the ranks of a run. `SlurmFTJob` uses it too."""
        self._check_open()
        if self._pool.free and not (spec.spares or shared_spares):
            log.warning("mesh %s uses no shared spare, unless it reserves one with spares=1", mesh_state.name)
        with self._reserving(mesh_state, shared_spares):
            hosts = (*self.hosts[: spec.hosts], *mesh_state.borrowed)
            spec = replace(spec, spares=spec.spares + len(mesh_state.borrowed))
            run = self._new_training_run(mesh_state.paths, spec, hosts)
        mesh_state.policy = run.spec.policy  # with the settings
        runtime = TrainingRuntime(mesh_state, run, owner, fault_hook, self._why_job_ends)
        started = Call(next_id(), mesh_state.extent.region, "mesh startup")
        runtime.start(self.address, started, worker_config(mesh_state), writes_job_log=self._is_launched)
        return self._add_mesh(runtime, started)

    def _add_mesh(self, runtime: Runtime, started: Call) -> ProcessMesh:
        """Records a started mesh and returns its handle. Forgets the stopped meshes that have nothing to report."""
        if self._is_in_own_script:  # the job of a Cluster has its holders already
            hosts = self.job_hosts or self.hosts
            runtime.tether.guard_script(hosts, self._job_environ, runtime.mesh_state.paths.root)
        needed = [each for each in self._meshes if not each.stopped or each.has_unnoticed_failure]
        self._meshes[:] = [*needed, runtime]
        return ProcessMesh(runtime, runtime.mesh_state.extent.region, started)

    def _new_actor_runtime(
        self, mesh_state: MeshState, mesh_id: str, options: HostOptions, owner: object, fault_hook: Handler
    ) -> ActorRuntime:
        """Applies the settings to a default mesh, creates its run folder, and returns its runtime."""
        settings = valid_settings()
        replica = ReplicaSpec((), environment=options.environment)
        spec = with_settings(mesh_state.run_spec(replica, self.kind), settings, os.environ)
        mesh_state.policy = used_policy(mesh_state.policy, spec.policy)
        network = self._network_variables(settings)
        paths = mesh_state.paths
        paths.create()
        make_keys(paths)
        options = replace(options, environment={**network, **spec.replica.environment})
        write_json(paths.mesh, host_config(mesh_state, options), 0o600)
        hosts = (*self.hosts, *self._pool.hosts)
        session = Session(mesh_id, self.job_id or f"L{os.getpid()}", hosts, task=array_task(self.environ or {}))
        files = RunFiles(mesh_state, self.kind, session)
        runtime = ActorRuntime(
            mesh_state, files, mesh_id, self.launcher(), owner, fault_hook, options.is_temporary, self._why_job_ends
        )
        expects_requeue = self.is_repeatable and not self._training_runs
        warn_of_ignored(f"mesh {mesh_state.name}", mesh_state.policy, expects_requeue, settings.without(USED_FIELDS))
        runtime.supervisor.hosts.job = None if self._is_local else OwnJob(self._job_environ)
        return runtime

    def _network_variables(self, settings: Settings) -> dict[str, str]:
        """Returns the variables from the settings that the job does not set itself."""
        if self._is_local:
            return {}
        return {name: value for name, value in settings.variables().items() if name not in self._job_environ}

    def _new_training_run(self, paths: RunPaths, spec: RunSpec, hosts: Sequence[str]) -> TrainingRun:
        """Creates and records the run of a training mesh. Raises UsageError if its folder is in use."""
        if any(run.paths.root == paths.root and not run.ended.is_set() for run in self._training_runs):
            raise UsageError(f"another mesh is running in {paths.root}", "give each its own run_dir")
        environ = dict(self._job_environ)
        if self._is_in_own_script:  # the job of a Cluster handles its own signal
            from slurm_ft.mesh.training.script_signal import signal_for_run  # slow, and other meshes skip it

            environ[env.SIGNAL] = signal_for_run(environ)
        run = TrainingRun(paths, spec, hosts, environ)
        self._training_runs.append(run)
        return run
