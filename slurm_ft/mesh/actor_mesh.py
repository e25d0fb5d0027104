"""What a Python program holds: the hosts that it may use, meshes of processes on them, and of actors in those.

Every slice is a mesh again and shares its processes with the mesh it was cut from. All methods may be used
from any thread; results are `Future`s, which threads `get` and coroutines `await`.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any, Self

from slurm_ft.mesh.call import value_mesh
from slurm_ft.mesh.caller import Caller, Options, Shaped
from slurm_ft.mesh.extent import Region
from slurm_ft.mesh.future import Future
from slurm_ft.mesh.router import ActorRecord
from slurm_ft.mesh.runtime import Runtime
from slurm_ft.mesh.values import ValueMesh


class Endpoint(Caller):
    """One endpoint of the actors of a mesh: `trainer.step.call(x)`."""

    def __init__(self, actors: ActorMesh, name: str, options: Options) -> None:
        header = {"a": actors._record.number, "m": name, "async": actors._names[name]}
        super().__init__(actors, f"{actors.name}.{name}", header, options)
        self._actors, self._name = actors, name

    def options(self, **changes: Any) -> Endpoint:
        """The same endpoint, called in another way: `timeout=`, `limit=`, `wait=` (see `Options`)."""
        return Endpoint(self._actors, self._name, replace(self._options, **changes))

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        raise TypeError(
            f"{self._name} runs in other processes: say how to call it, as in "
            f"{self._actors.name}.{self._name}.call(...), or call_one, choose, broadcast, stream"
        )


class ActorMesh(Shaped):
    """The actors that one `spawn` has made. Each endpoint of the class is an attribute (see `Endpoint`)."""

    def __init__(
        self, runtime: Runtime, region: Region, record: ActorRecord, name: str, names: dict[str, bool]
    ) -> None:
        self._runtime, self._region, self._record, self.name, self._names = runtime, region, record, name, names

    def _with(self, region: Region) -> Self:
        return type(self)(self._runtime, region, self._record, self.name, self._names)

    def __getattr__(self, name: str) -> Endpoint:
        if name in self.__dict__.get("_names", ()):
            return Endpoint(self, name, Options())
        known = ", ".join(sorted(self.__dict__.get("_names", ()))) or "none"
        raise AttributeError(f"{name!r} is no endpoint; the endpoints are: {known}")

    @property
    def initialized(self) -> Future[ValueMesh[None]]:
        """Done when the constructors have run; holds what they raised."""
        made = self._record.made
        return Future(made.raw, partial(value_mesh, made))

    def stop(self) -> None:
        """Forget the actors, here and in the processes."""
        self._runtime.check()
        self._runtime.loop.soon(self._runtime.switchboard.drop, self._record.number)

    def __reduce__(self) -> Any:
        raise TypeError("an actor mesh stays in the program that made it")

    def __repr__(self) -> str:
        return f"<ActorMesh {self.name} {self._region.extent}, endpoints: {', '.join(sorted(self._names))}>"
