"""Slicing and call methods shared by process meshes and actor meshes."""

from __future__ import annotations

import asyncio
import builtins
import concurrent.futures
import itertools
import random
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Self, TypedDict

from slurm_ft.errors import UsageError
from slurm_ft.mesh.calls.call import Call, Response, Responses, to_single_value, to_value_mesh
from slurm_ft.mesh.calls.gate import HookRun, Restorable, this_thread
from slurm_ft.mesh.calls.runtime import Runtime
from slurm_ft.mesh.calls.serialization import DEFAULT_SIZE_LIMIT, dump
from slurm_ft.mesh.calls.state import ProcessState
from slurm_ft.mesh.extent import Extent, Point, Region
from slurm_ft.mesh.future import Future
from slurm_ft.mesh.values import ValueMesh

_ids = itertools.count(1)


def next_id() -> int:
    """Returns a call or actor ID that is unique in this process."""
    return next(_ids)


@dataclass(frozen=True)
class Options:
    """Options of a call. Set them with `ProcessMesh.options` or `Endpoint.options`.

    A transfer that takes over 10 s is mistaken for a lost node, so load large data in the workers.

    Attributes:
        timeout: Seconds after which a missing response becomes a `CallTimeout`. None waits indefinitely.
        limit: The maximum pickled size in bytes of the arguments and of each result. Default: 16 MiB.
        wait: Whether to wait, up to `timeout`, for a process that is being restarted. If False, that process's result
            is an immediate `SupervisionError`.
    """

    timeout: float | None = None
    limit: int = DEFAULT_SIZE_LIMIT
    wait: bool = True

    def __post_init__(self) -> None:
        if self.timeout is not None and not isinstance(self.timeout, int | float):
            raise UsageError(f"timeout is {self.timeout!r}", "pass a number of seconds")


class OptionChanges(TypedDict, total=False):
    """The keyword arguments of the `options` methods. See `Options`."""

    timeout: float | None
    limit: int
    wait: bool


class MeshBase:
    """Base class of `ProcessMesh` and `ActorMesh`: a region of a running mesh that can be sliced and reshaped."""

    _runtime: Runtime
    _region: Region
    _restorable: Restorable | None = None
    _hook_run: HookRun | None = None

    def _with_region(self, region: Region) -> Self:
        raise NotImplementedError

    @property
    def extent(self) -> Extent:
        """The names and sizes of the dimensions."""
        return self._region.extent

    @property
    def size(self) -> int:
        """The number of processes."""
        return self._region.size

    @property
    def sizes(self) -> dict[str, int]:
        """The size of each dimension."""
        return dict(zip(self._region.labels, self._region.sizes, strict=True))

    def __len__(self) -> int:
        return self._region.size

    def slice(self, **selection: int | builtins.slice) -> Self:
        """Returns a mesh of the selected processes, as in `mesh.slice(replica=0, gpu=slice(0, 4))`.

        Args:
            **selection: An integer or a slice per dimension. An integer removes the dimension; a slice keeps it.

        Raises:
            TypeError: A dimension does not exist.
            IndexError: A coordinate is out of range, or a slice is empty.
        """
        return self._with_region(self._region.slice(**selection))

    def flatten(self, name: str) -> Self:
        """Returns a mesh of the same processes with a single dimension.

        Args:
            name: The name of the new dimension.

        Raises:
            ValueError: The ranks of this slice are not evenly spaced in the whole mesh.
        """
        return self._with_region(self._region.flatten(name))

    def split(self, **parts: tuple[str, ...] | int) -> Self:
        """Returns a mesh with dimensions split into several, as in `mesh.split(gpu=("dp", "tp"), tp=2)`.

        Args:
            **parts: A tuple of new names for each dimension to split, and a size for each new name. One size per split
                may be omitted.

        Raises:
            ValueError: The new sizes do not multiply to the original size, or a name is already in use.
            TypeError: A keyword names no existing or new dimension.
        """
        return self._with_region(self._region.split(**parts))

    def rename(self, **names: str) -> Self:
        """Returns a mesh with renamed dimensions, as in `mesh.rename(host="node")`.

        Args:
            **names: The new name for each dimension to rename.

        Raises:
            TypeError: A dimension does not exist.
            ValueError: A new name is already in use.
        """
        return self._with_region(self._region.rename(**names))

    def point(self, rank: int) -> Point:
        """Returns the coordinates of a rank.

        Args:
            rank: A rank within this mesh or slice, starting at 0.

        Raises:
            IndexError: The rank is out of range.
        """
        return self._region.extent.point(rank)

    def rank(self, **coordinates: int) -> int:
        """Returns the rank, within this mesh or slice, of the process at the given coordinates.

        Args:
            **coordinates: A coordinate for every dimension.

        Raises:
            KeyError: A coordinate is missing.
            TypeError: A dimension does not exist.
            IndexError: A coordinate is out of range.
        """
        return self._region.extent.index(**coordinates)

    # Calls.

    def _submit(
        self, description: str, header: dict[str, Any], payload: bytes, options: Options, on_response: Any = None
    ) -> Call:
        self._check_usable()
        call = Call(next_id(), self._region, description, on_response)
        full_header = {**header, **self._call_header(call.number, description, options)}
        runtime = self._runtime
        hook_run = self._hook_run or this_thread.hook_run
        runtime.loop.schedule(
            runtime.router.submit, call, full_header, payload, options.timeout, options.wait, hook_run
        )
        return call

    def _call_header(self, number: int, description: str, options: Options) -> dict[str, Any]:
        region = self._region
        region_fields = (region.labels, region.sizes, region.strides, region.offset)
        return {"k": "call", "i": number, "what": description, "region": region_fields, "limit": options.limit}

    def _check_usable(self) -> None:
        """Raises UsageError if the mesh was stopped, or the error of an unrecovered process or actor in this region."""
        self._runtime.check()
        failed = self._runtime.mesh_state.failed
        if failed:
            for index in self._region:
                if index in failed:
                    self._runtime.router.interruptions.clear()
                    raise failed[index]
        actor = self._restorable
        if actor and (error := actor.error) and not actor.unrestored.isdisjoint(self._region):
            raise error.with_traceback(None)

    def _best_targets(self) -> list[int]:
        """Returns the indices of the processes that can answer a call soonest. Raises if none will."""
        self._runtime.check()
        processes = self._runtime.mesh_state.processes
        indices = list(self._region)
        up = [index for index in indices if processes[index].state is ProcessState.UP]
        on_their_way = (ProcessState.STARTING, ProcessState.RECOVERING)
        starting = [index for index in indices if processes[index].state in on_their_way]
        if not up and not starting:
            self._check_usable()
            raise UsageError(
                "this mesh has no running processes", "call restart(), or create a new mesh with `Allocation.processes`"
            )
        actor = self._restorable
        if actor and actor.unrestored:
            restored = [index for index in up if index not in actor.unrestored]
            if restored:
                return restored
        return up or starting

    def _cancel(self, call: Call) -> Callable[[], None]:
        return lambda: self._runtime.loop.schedule(self._runtime.router.cancel, call)


class Caller:
    """Calls one function or actor endpoint in the processes of a mesh.

    Every method passes its arguments on to the function or endpoint, and can raise the errors listed under `call`.
    """

    def __init__(
        self,
        mesh: MeshBase,
        description: str,
        header: dict[str, Any],
        options: Options,
        function: Callable[..., Any] | None = None,
    ) -> None:
        self._mesh = mesh
        self._description = description
        self._header = header
        self._options = options
        self._function = function

    def _payload(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bytes:
        limit = self._options.limit
        if self._function is None:
            return dump((args, kwargs), limit, f"the arguments of {self._description}")
        # Pickle the function and its arguments together, because they may share objects.
        return dump((self._function, args, kwargs), limit, f"{self._description}() or its arguments")

    def call(self, *args: Any, **kwargs: Any) -> Future[ValueMesh[Any]]:
        """Runs the call in every process.

        Returns:
            A future with a value or an error for each process. It completes even if processes fail.

        Raises:
            NotPicklable: The arguments cannot be pickled.
            PayloadTooLarge: The pickled arguments exceed `Options.limit`.
            MeshFailure: A process failed earlier and was not recovered.
            RestoreError: The restore hook of one of the actors has failed.
            UsageError: The mesh was stopped.
        """
        call = self._mesh._submit(self._description, self._header, self._payload(args, kwargs), self._options)
        return Future(call.raw, partial(to_value_mesh, call), self._mesh._cancel(call))

    def call_one(self, *args: Any, **kwargs: Any) -> Future[Any]:
        """Runs the call in a mesh of exactly one process and returns a future of its value.

        Raises:
            UsageError: The mesh has more than one process.
        """
        if self._mesh.size != 1:
            raise UsageError(
                f"call_one requires exactly one process, but this mesh has {self._mesh.size}",
                "select one process with slice(), or use call() or choose()",
            )
        call = self._mesh._submit(self._description, self._header, self._payload(args, kwargs), self._options)
        return Future(call.raw, partial(to_single_value, call), self._mesh._cancel(call))

    def choose(self, *args: Any, **kwargs: Any) -> Future[Any]:
        """Runs the call in one random process, preferably one that is up, and returns a future of its value.

        Raises:
            UsageError: No process is running or starting.
        """
        index = random.choice(self._mesh._best_targets())
        target = self._mesh._with_region(Region((), (), (), index))
        return Caller(target, self._description, self._header, self._options, self._function).call_one(*args, **kwargs)

    def broadcast(self, *args: Any, **kwargs: Any) -> None:
        """Runs the call in every process and discards the results. The worker and the client both log exceptions."""
        self._mesh._check_usable()
        runtime = self._mesh._runtime
        payload = self._payload(args, kwargs)
        hook_run = self._mesh._hook_run or this_thread.hook_run
        if hook_run and (actor := self._mesh._restorable) and actor.run is hook_run:
            hook_run.calls.append(self._mesh._submit(self._description, self._header, payload, self._options))
            return
        header = {**self._header, **self._mesh._call_header(next_id(), self._description, self._options), "quiet": True}
        runtime.loop.schedule(runtime.router.broadcast, self._mesh._region, header, payload, hook_run)

    def stream(self, *args: Any, **kwargs: Any) -> Stream:
        """Runs the call in every process and returns a `Stream` of the results in order of arrival."""
        return Stream(self._mesh, self._description, self._header, self._payload(args, kwargs), self._options)


class Stream:
    """Yields one `Arrival` per process in the order in which the results arrive. Supports `for` and `async for`.

    Example:
        for arrival in trainer.step.stream(batch):
            print(arrival.point, arrival.get())
    """

    def __init__(
        self, mesh: MeshBase, description: str, header: dict[str, Any], payload: bytes, options: Options
    ) -> None:
        self._slots: list[concurrent.futures.Future[Responses]] = [
            concurrent.futures.Future() for _ in range(mesh.size)
        ]
        self._free_slots = iter(self._slots)
        self._lock = threading.Lock()
        self._call = mesh._submit(description, header, payload, options, self._on_response)
        self._call.raw.add_done_callback(self._on_done)
        self._cancel = mesh._cancel(self._call)

    def _on_response(self, index: int, response: Response) -> None:
        self._fill({index: response})

    def _on_done(self, _: object) -> None:
        while self._fill({}):  # removed processes and canceled calls leave slots empty
            pass

    def _fill(self, raw: Responses) -> bool:
        """Completes the next free slot. Returns False if there is none.

        The lock is needed because a user thread can cancel the call while the mesh thread delivers a response.
        """
        with self._lock:
            slot = next(self._free_slots, None)
        if slot is not None:
            slot.set_result(raw)
        return slot is not None

    def cancel(self) -> None:
        """Cancels the call in the processes that have not responded, which ends the iteration."""
        if self._call.raw.cancel():
            self._cancel()

    def __iter__(self) -> Iterator[Arrival]:
        for slot in self._slots:
            raw = slot.result()
            if raw:
                yield Arrival(self._call, slot, raw)

    async def __aiter__(self) -> AsyncIterator[Arrival]:
        for slot in self._slots:
            raw = await asyncio.shield(asyncio.wrap_future(slot))  # canceling a reader must not cancel the slot
            if raw:
                yield Arrival(self._call, slot, raw)


class Arrival(Future[Any]):
    """The completed result of one process in a `Stream`. `get()` returns the value or raises the error.

    Attributes:
        point: The coordinates of the process within the called mesh.
    """

    def __init__(self, call: Call, slot: concurrent.futures.Future[Responses], raw: Responses) -> None:
        super().__init__(slot, partial(to_single_value, call))
        self.point = call.point(next(iter(raw)))
