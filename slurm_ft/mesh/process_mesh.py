"""What a Python program holds: the hosts that it may use, meshes of processes on them, and of actors in those.

Every slice is a mesh again and shares its processes with the mesh it was cut from. All methods may be used
from any thread; results are `Future`s, which threads `get` and coroutines `await`.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Self

from slurm_ft.errors import UsageError
from slurm_ft.mesh.actor import Actor, endpoints_of
from slurm_ft.mesh.actor_mesh import ActorMesh
from slurm_ft.mesh.call import Call, value_mesh
from slurm_ft.mesh.caller import Caller, Options, Shaped, Stream, next_number
from slurm_ft.mesh.extent import Region
from slurm_ft.mesh.future import Future
from slurm_ft.mesh.host_step import worker_log
from slurm_ft.mesh.router import ActorRecord
from slurm_ft.mesh.runtime import STOP_GRACE, Runtime
from slurm_ft.mesh.serialization import dump
from slurm_ft.mesh.state import Handler, ProcessState
from slurm_ft.mesh.values import SHOWN, ValueMesh, html_table
from slurm_ft.mesh.worker_context import MeshView


class ProcessMesh(Shaped):
    """Processes on the hosts of an allocation, or a slice of them. Made by `Allocation.processes`."""

    def __init__(self, runtime: Runtime, region: Region, started: Call, options: Options | None = None) -> None:
        self._runtime, self._region, self._started = runtime, region, started
        self._options = options or Options()

    def _with(self, region: Region) -> Self:
        return type(self)(self._runtime, region, self._started, self._options)

    def options(self, **changes: Any) -> Self:
        """The same processes, called in another way: `timeout=`, `limit=`, `wait=` (see `Options`)."""
        return type(self)(self._runtime, self._region, self._started, replace(self._options, **changes))

    @property
    def name(self) -> str:
        return self._runtime.crew.name

    @property
    def folder(self) -> Path:
        """Where the logs of its processes are."""
        return self._runtime.crew.paths.root

    @property
    def generation(self) -> int:
        """The number of repairs so far. Coordinates outlive them, state in the processes does not."""
        return self._runtime.crew.generation

    @property
    def initialized(self) -> Future[ValueMesh[None]]:
        """Done when all processes of the whole mesh have come up for the first time."""
        return Future(self._started.raw, partial(value_mesh, self._started))

    # Functions.

    def _function(self, function: Callable[..., Any]) -> Caller:
        if not callable(function):
            raise TypeError(f"the first argument is a function, not {type(function).__name__}")
        what = getattr(function, "__name__", type(function).__name__)
        return Caller(self, what, {"async": inspect.iscoroutinefunction(function)}, self._options, function)

    def call(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Future[ValueMesh[Any]]:
        """Run a function in every process. The result has a value or an error for each, whatever happens.

        Raises NotPicklable or PayloadTooLarge when it cannot be sent, and a process's MeshFailure when it
        was lost before and nobody repaired it.
        """
        return self._function(function).call(*args, **kwargs)

    def call_one(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Future[Any]:
        """Run a function in the only process of the mesh. Raises UsageError if there are more."""
        return self._function(function).call_one(*args, **kwargs)

    def choose(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Future[Any]:
        """Run a function in any one process that is up."""
        return self._function(function).choose(*args, **kwargs)

    def broadcast(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        """Run a function in every process and wait for nothing."""
        self._function(function).broadcast(*args, **kwargs)

    def stream(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Stream:
        """Run a function in every process and give the answers as they come."""
        return self._function(function).stream(*args, **kwargs)

    # Actors.

    def spawn(self, name: str, cls: type[Actor], *args: Any, **kwargs: Any) -> ActorMesh:
        """Make an actor of this class in every process, and again in a process that was repaired.

        Returns at once; a call before it is made waits. Raises TypeError for a class that is no Actor.
        """
        if not (isinstance(cls, type) and issubclass(cls, Actor)):
            raise TypeError(f"{getattr(cls, '__name__', cls)} is no subclass of slurm_ft.Actor")
        self._usable()
        payload = dump((cls, args, kwargs), self._options.limit, f"{cls.__name__} or its arguments")
        number = next_number()
        made = Call(number, self._region, f"{name} ({cls.__name__})")
        header = {**self._common(number, made.what, self._options), "k": "spawn", "a": number}
        record = ActorRecord(number, header, payload, made)
        self._runtime.loop.soon(self._runtime.switchboard.spawn, record)
        return ActorMesh(self._runtime, self._region, record, name, endpoints_of(cls))

    # Supervision.

    def on_failure(self, handler: Handler) -> Handler:
        """Have `handler(failure)` asked what to do about a lost process or host; usable as a decorator.

        It answers with an `Action`, with another truthy value if it has seen to it itself, or with a falsy
        one to leave it to the handlers before it, the owner's `__supervise__`, and then to the ladder. It runs
        in a thread of its own, for 60 s at most, and may use the mesh. The handlers are those of the whole mesh.
        """
        self._runtime.check()
        self._runtime.repairs.handlers.append(handler)
        return handler

    def restart(self) -> Future[ValueMesh[None]]:
        """End these processes and start them again, also those that were given up. Done when they are up."""
        self._runtime.check()
        call = Call(next_number(), self._region, "restart")
        self._runtime.loop.soon(self._runtime.restart, self._region, call)
        return Future(call.raw, partial(value_mesh, call), self._cancel(call))

    def states(self) -> ValueMesh[str]:
        """What each process is doing: starting, up, repairing, failed, ..."""
        processes = self._runtime.crew.processes
        states = {rank: processes[index].state.value for rank, index in enumerate(self._region)}
        return ValueMesh(self.extent, states, {}, "states")

    def logs(self) -> ValueMesh[Path]:
        """The log of each process as it is now: what it has printed."""
        processes = self._runtime.crew.processes
        files = {
            rank: worker_log(self._runtime.crew.paths.root, index, processes[index].incarnation)
            for rank, index in enumerate(self._region)
        }
        return ValueMesh(self.extent, files, {}, "logs")

    def hosts(self) -> list[str]:
        """The names of the hosts that carry these processes now."""
        crew = self._runtime.crew
        return list(dict.fromkeys(crew.slot_of(crew.processes[index]).host for index in self._region))

    def torch_device_mesh(self) -> Any:
        """Only inside the processes: send this mesh to them, or use `slurm_ft.mesh.current_mesh()` there."""
        raise UsageError(
            "torch_device_mesh is for the processes of the mesh, and this is their client",
            "call it in a function: `mesh.call(lambda m: m.torch_device_mesh(), mesh)`, or on current_mesh() there",
        )

    # End.

    def stop(self, grace: float = STOP_GRACE) -> None:
        """End all processes of the whole mesh: idle ones at once, busy ones after `grace` seconds."""
        self._runtime.stop(grace)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.to_thread(self.stop)

    def __reduce__(self) -> Any:
        return MeshView, (self.name, self._region)

    def __repr__(self) -> str:
        states = [self._runtime.crew.processes[index].state for index in self._region]
        counts = ", ".join(f"{states.count(state)} {state}" for state in ProcessState if state in states)
        stopped = "stopped" if self._runtime.stopped else counts
        return f"<ProcessMesh {self.name} {self.extent} on {len(self.hosts())} hosts: {stopped}>"

    def _repr_html_(self) -> str:
        crew, rows = self._runtime.crew, []
        for rank, index in itertools.islice(enumerate(self._region), SHOWN):
            process = crew.processes[index]
            about = (crew.slot_of(process).host, process.pid or "", process.state.value, process.incarnation)
            rows.append([*self.extent.point(rank).values(), *about])
        return html_table(repr(self), [*self.extent.labels, "on", "pid", "state", "incarnation"], rows)
