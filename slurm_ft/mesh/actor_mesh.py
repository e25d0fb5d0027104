"""Client-side handles for spawned actors and their endpoints."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any, Self, Unpack

from slurm_ft.mesh.caller import Caller, MeshBase, OptionChanges, Options
from slurm_ft.mesh.calls.call import to_value_mesh
from slurm_ft.mesh.calls.router import ActorRecord
from slurm_ft.mesh.calls.runtime import Runtime
from slurm_ft.mesh.extent import Region
from slurm_ft.mesh.future import Future
from slurm_ft.mesh.values import ValueMesh


class Endpoint(Caller):
    """A remotely callable actor method, such as `trainer.step` in `trainer.step.call(batch)`."""

    def __init__(self, actors: ActorMesh, name: str, options: Options) -> None:
        header = {"a": actors._record.number, "m": name, "async": actors._endpoints[name]}
        super().__init__(actors, f"{actors.name}.{name}", header, options)
        self._actors = actors
        self._name = name

    def options(self, **changes: Unpack[OptionChanges]) -> Endpoint:
        """Returns a handle for the same endpoint with different call options.

        Args:
            **changes: New values for `timeout`, `limit` or `wait`. See `Options`.
        """
        return Endpoint(self._actors, self._name, replace(self._options, **changes))

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        raise TypeError(
            f"{self._name} is a remote endpoint and cannot be called directly: use "
            f"{self._actors.name}.{self._name}.call(...), or call_one, choose, broadcast, stream"
        )


class ActorMesh(MeshBase):
    """The actors created by one `ProcessMesh.spawn`, one in each process.

    Each endpoint of the actor class is available as an attribute of type `Endpoint`.

    Attributes:
        name: The name passed to `spawn`.
    """

    def __init__(
        self, runtime: Runtime, region: Region, record: ActorRecord, name: str, endpoints: dict[str, bool]
    ) -> None:
        self._runtime = runtime
        self._region = region
        self._record = record
        self.name = name
        self._endpoints = endpoints

    def _with_region(self, region: Region) -> Self:
        actors = type(self)(self._runtime, region, self._record, self.name, self._endpoints)
        actors._restorable = self._restorable
        actors._hook_run = self._hook_run
        return actors

    def __getattr__(self, name: str) -> Endpoint:
        if name in self.__dict__.get("_endpoints", ()):
            return Endpoint(self, name, Options())
        known = ", ".join(sorted(self.__dict__.get("_endpoints", ()))) or "none"
        raise AttributeError(f"{name!r} is not an endpoint; the endpoints are: {known}")

    @property
    def initialized(self) -> Future[ValueMesh[None]]:
        """A future that completes when all constructors have run. Its result holds any exceptions that they raised."""
        spawn_call = self._record.spawn_call
        return Future(spawn_call.raw, partial(to_value_mesh, spawn_call))

    def stop(self) -> None:
        """Deletes the actors from all their processes, even if called on a slice. The processes keep running."""
        self._runtime.check()
        self._runtime.loop.schedule(self._runtime.router.drop, self._record.number)

    def __reduce__(self) -> Any:
        raise TypeError("an ActorMesh cannot be sent to another process")

    def __repr__(self) -> str:
        return f"<ActorMesh {self.name} {self._region.extent}, endpoints: {', '.join(sorted(self._endpoints))}>"
