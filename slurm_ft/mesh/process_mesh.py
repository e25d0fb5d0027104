"""The client-side handle for a mesh of worker processes."""

from __future__ import annotations

import asyncio
import inspect
import itertools
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Self, Unpack

from slurm_ft.errors import UsageError
from slurm_ft.mesh.actor import Actor, find_endpoints
from slurm_ft.mesh.actor_mesh import ActorMesh
from slurm_ft.mesh.caller import Caller, MeshBase, OptionChanges, Options, Stream, next_id
from slurm_ft.mesh.calls.call import Call, to_value_mesh
from slurm_ft.mesh.calls.gate import Restorable
from slurm_ft.mesh.calls.router import ActorRecord
from slurm_ft.mesh.calls.runtime import STOP_GRACE, Runtime, outcome_of
from slurm_ft.mesh.calls.serialization import dump
from slurm_ft.mesh.calls.state import Handler, ProcessState
from slurm_ft.mesh.extent import Region
from slurm_ft.mesh.future import Future
from slurm_ft.mesh.restore import RestoreHook, run_hook
from slurm_ft.mesh.values import MAX_TABLE_ROWS, ValueMesh, html_table
from slurm_ft.mesh.worker_context import MeshView


class ProcessMesh(MeshBase):
    """Worker processes arranged along named dimensions. Create one with `Allocation.processes`.

    A slice is also a `ProcessMesh` and shares its processes with the original. All methods are thread-safe. Use the
    mesh in a `with` or `async with` block to stop it on exit.

    A default mesh's run folder is `runs/mesh-JOB-ID`. `slurm-ft inject` supports the faults `kill`, `term`, `segv`,
    `agent` (the node's host process), `host` and `partition` in it. `slurm-ft stop` stops it without a checkpoint, and
    `slurm-ft cancel` also cancels the job, including a program that runs there. Its reports show goodput only if the
    program reports steps, and do not count the updates that a rollback loses.

    A training mesh's run folder is `runs/NAME-JOB-ID`, or `runs/NAME-JOB` in a program that is called again. The folder
    and its just-in-time checkpoints are kept even with `Allocation.local`.

    These are the usual exit codes of a mesh's run:

        0      the program has closed the mesh
        1      an exception has ended the `with` block, or an unhandled failure has left a training unfinished
        75     the job has ended, or the program of a training mesh has died
        93     a training mesh was in a crash loop
        130    Ctrl-C
        143    `slurm-ft stop` or `cancel`, Slurm's SIGTERM to a launched program, or a training mesh was closed
               during a call or a training
    """

    def __init__(
        self,
        runtime: Runtime,
        region: Region,
        started: Call,
        options: Options | None = None,
        restore: tuple[RestoreHook, float | None] | None = None,
    ) -> None:
        self._runtime = runtime
        self._region = region
        self._started = started
        self._options = options or Options()
        self._restore = restore

    def _with_region(self, region: Region) -> Self:
        return type(self)(self._runtime, region, self._started, self._options, self._restore)

    def options(self, **changes: Unpack[OptionChanges]) -> Self:
        """Returns a handle for the same processes with different call options.

        Args:
            **changes: New values for `timeout`, `limit` or `wait`. See `Options`.
        """
        return type(self)(self._runtime, self._region, self._started, replace(self._options, **changes), self._restore)

    @property
    def name(self) -> str:
        """The name of the mesh in logs and errors."""
        return self._runtime.mesh_state.name

    @property
    def folder(self) -> Path:
        """The mesh's run folder, for `slurm-ft status`, `logs` and `report`, or `Run.attach`."""
        return self._runtime.mesh_state.paths.root

    @property
    def generation(self) -> int:
        """The number of restarts and shrinks so far. A restarted process keeps its coordinates but loses its state."""
        return self._runtime.mesh_state.generation

    @property
    def initialized(self) -> Future[ValueMesh[None]]:
        """A future that completes when every process of the whole mesh has started or has failed to start."""
        return Future(self._started.raw, partial(to_value_mesh, self._started))

    # Functions.

    def _caller(self, function: Callable[..., Any]) -> Caller:
        if not callable(function):
            raise TypeError(f"the first argument must be a function, not {type(function).__name__}")
        named = function.func if isinstance(function, partial) else function  # a retry is recognized by this name
        description = getattr(named, "__name__", type(named).__name__)
        return Caller(self, description, {"async": inspect.iscoroutinefunction(function)}, self._options, function)

    def call(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Future[ValueMesh[Any]]:
        """Runs a function in every process.

        Args:
            function: A sync or async function. It is serialized with cloudpickle.
            *args: Positional arguments for the function.
            **kwargs: Keyword arguments for the function.

        Returns:
            A future with a value or an error for each process. It completes even if processes fail.

        Raises:
            NotPicklable: The function or its arguments cannot be pickled.
            PayloadTooLarge: Their pickled size exceeds `Options.limit`.
            MeshFailure: A process failed earlier and was not recovered.
            UsageError: The mesh was stopped.
        """
        return self._caller(function).call(*args, **kwargs)

    def call_one(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Future[Any]:
        """Like `call`, for a mesh of exactly one process.

        Returns:
            A future of the function's return value.

        Raises:
            UsageError: The mesh has more than one process.
        """
        return self._caller(function).call_one(*args, **kwargs)

    def choose(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Future[Any]:
        """Like `call`, but runs the function in one random process, preferably one that is up.

        Returns:
            A future of the function's return value.

        Raises:
            UsageError: No process is running or starting.
        """
        return self._caller(function).choose(*args, **kwargs)

    def broadcast(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        """Like `call`, but discards the results. Exceptions raised by the function are logged."""
        self._caller(function).broadcast(*args, **kwargs)

    def stream(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Stream:
        """Like `call`, but returns a `Stream` that yields the results as they arrive."""
        return self._caller(function).stream(*args, **kwargs)

    # Actors.

    def with_restore(self, hook: RestoreHook, timeout: float | None = 600.0) -> Self:
        """Returns a handle whose `spawn` creates actors that `hook` restores after each restart.

        From the loss of such an actor until the hook has returned, other calls to all processes of that `spawn` wait.
        If the hook fails, or one of its calls to a recreated actor, calls that include the actor raise `RestoreError`.

        Waiting calls keep their order. They include the calls of a failure handler, unless it uses `wait=False`. The
        hook also waits for the survivors' async calls. After a `RestoreError`, `restart` the actor's process to try
        again.

        Args:
            hook: Receives a `Restore` in a thread of this program, once the lost processes are back and the survivors
                have finished their calls. It may call any mesh. It runs again if a process is lost meanwhile.
            timeout: Seconds for the constructors, the survivors' calls and the hook. None waits indefinitely.

        Raises:
            UsageError: `hook` is not a function, or `timeout` is not a positive number.
        """
        if not callable(hook):
            raise UsageError(f"the restore hook is {hook!r}", "pass a function that takes a `Restore`")
        if timeout is not None and not (isinstance(timeout, int | float) and timeout > 0):
            raise UsageError(f"timeout is {timeout!r}", "pass a positive number of seconds")
        return type(self)(self._runtime, self._region, self._started, self._options, (hook, timeout))

    def spawn(self, name: str, cls: type[Actor], *args: Any, **kwargs: Any) -> ActorMesh:
        """Creates an actor in every process, and creates it again whenever a process restarts.

        If the constructor raises at the first `spawn`, the error is logged and reaches every caller. If a constructor
        that has worked raises in a restart, its process fails with exit code 1.

        Args:
            name: The name of the actor in logs and errors.
            cls: A subclass of `Actor`.
            *args: Positional arguments for the constructor.
            **kwargs: Keyword arguments for the constructor.

        Returns:
            A handle that can be used immediately. Calls wait for the constructor to finish.

        Raises:
            TypeError: `cls` is not a subclass of `Actor`. The errors of `call` also apply.
        """
        if not (isinstance(cls, type) and issubclass(cls, Actor)):
            raise TypeError(f"{getattr(cls, '__name__', cls)} is not a subclass of slurm_ft.Actor")
        self._check_usable()
        payload = dump((cls, args, kwargs), self._options.limit, f"{cls.__name__} or its arguments")
        number = next_id()
        spawn_call = Call(number, self._region, f"{name} ({cls.__name__})")
        header = {**self._call_header(number, spawn_call.description, self._options), "k": "spawn", "a": number}
        record = ActorRecord(number, header, payload, spawn_call)
        actors = ActorMesh(self._runtime, self._region, record, name, find_endpoints(cls))
        if self._restore:
            hook, timeout = self._restore
            actors._restorable = Restorable(name, spawn_call, partial(run_hook, hook, actors), timeout)
        self._runtime.loop.schedule(self._runtime.router.spawn, record, actors._restorable)
        return actors

    # Supervision.

    def on_failure(self, handler: Handler) -> Handler:
        """Registers a handler for failed processes and nodes of the whole mesh. Can be used as a decorator.

        Handlers run newest first, followed by the owner's `__supervise__`. If none handles the failure, the restart
        policy decides. Each handler runs in its own thread and may use the mesh. A handler that raises or takes more
        than 60 s is skipped. In a training mesh, all handlers only observe.

        Recovery waits for the handler, so a handler that calls the failed process must use `options(wait=False)`. The
        policy's last resort is `Action.PROPAGATE`. A node that Slurm has removed from the job is replaced or given up,
        even if a handler asks for a restart.

        A crashed process is detected within milliseconds. A lost node is detected when its job step ends, or after
        `Policy.agent_timeout` without a heartbeat.

        Args:
            handler: Receives a `MeshFailure`. It returns an `Action`, any other truthy value for `Action.LEAVE`, or a
                falsy value to defer to the next handler.

        Returns:
            The same handler.
        """
        self._runtime.check()
        self._runtime.handlers.append(handler)
        return handler

    def restart(self) -> Future[ValueMesh[None]]:
        """Kills and restarts these processes, including failed and removed ones, without using the restart budget.

        A training mesh restarts their whole replicas, except those that have finished or were given up.

        Returns:
            A future that completes when the new processes are up.
        """
        self._runtime.check()
        call = Call(next_id(), self._region, "restart")
        self._runtime.loop.schedule(self._runtime.restart, self._region, call)
        return Future(call.raw, partial(to_value_mesh, call), self._cancel(call))

    def states(self) -> ValueMesh[str]:
        """Returns the state of each process.

        The states are "starting", "up", "repairing" (being restarted), "failed" (after `Action.PROPAGATE`), "lost,
        handled" (after `Action.LEAVE`) and "taken out" (after `Action.SHRINK`).
        """
        processes = self._runtime.mesh_state.processes
        states = {rank: processes[index].state.value for rank, index in enumerate(self._region)}
        return ValueMesh(self.extent, states, {}, "states")

    def logs(self) -> ValueMesh[Path]:
        """Returns the path of each process's current log file. A restart begins a new file."""
        processes = self._runtime.mesh_state.processes
        files = {rank: self._runtime.log_of(processes[index]) for rank, index in enumerate(self._region)}
        return ValueMesh(self.extent, files, {}, "logs")

    def hosts(self) -> list[str]:
        """Returns the names of the nodes that currently run these processes."""
        mesh_state = self._runtime.mesh_state
        return list(dict.fromkeys(mesh_state.slot_of(mesh_state.processes[index]).host for index in self._region))

    def torch_device_mesh(self) -> Any:
        """Works only in a worker: pass the mesh as a call argument, or use `current_mesh()` there.

        See `MeshView.torch_device_mesh`.

        Raises:
            UsageError: Always, when called in the client.
        """
        raise UsageError(
            "torch_device_mesh must be called in the mesh's workers, not in the client",
            "call `current_mesh().torch_device_mesh()` in a function that you pass to `mesh.call`",
        )

    # Shutdown.

    def stop(self, grace: float = STOP_GRACE) -> None:
        """Stops all processes of the whole mesh, even if called on a slice.

        Stopping cancels async tasks and releases the actors, which flushes their files. A warning names the processes
        that are still busy after `grace`, 2 s by default. The allocation does not end.

        Args:
            grace: Seconds that busy processes get before they are killed. Idle processes exit immediately. A
                training mesh lets an unfinished training save first.

        Raises:
            UsageError: The run of a training mesh has failed or was interrupted, and no call has raised that yet. Or a
                failure has left a training unfinished, and the program has not looked at the errors of its call.
        """
        self._runtime.stop(grace)
        self._runtime.check_end()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object = None, error: BaseException | None = None, trace: object = None) -> None:
        self._runtime.close(*outcome_of(error))
        if error is None:
            self._runtime.check_end()
        else:  # it may be `sys.exit(0)`
            self._runtime.check_training()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object = None, error: BaseException | None = None, trace: object = None) -> None:
        await asyncio.to_thread(self.__exit__, kind, error, trace)

    def __reduce__(self) -> Any:
        return MeshView, (self.name, self._region)

    def __repr__(self) -> str:
        states = [self._runtime.mesh_state.processes[index].state for index in self._region]
        counts = ", ".join(f"{states.count(state)} {state}" for state in ProcessState if state in states)
        stopped = "stopped" if self._runtime.stopped else counts
        return f"<ProcessMesh {self.name} {self.extent} on {len(self.hosts())} nodes: {stopped}>"

    def _repr_html_(self) -> str:
        mesh_state = self._runtime.mesh_state
        rows = []
        for rank, index in itertools.islice(enumerate(self._region), MAX_TABLE_ROWS):
            process = mesh_state.processes[index]
            details = (mesh_state.slot_of(process).host, process.pid or "", process.state.value, process.incarnation)
            rows.append([*self.extent.point(rank).values(), *details])
        return html_table(repr(self), [*self.extent.labels, "node", "pid", "state", "incarnation"], rows)
