"""The base class of actors and the `endpoint` decorator."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, TypeVar

F = TypeVar("F", bound=Callable[..., Any])
_ENDPOINT_ATTRIBUTE = "__slurm_ft_endpoint__"


class Actor:
    """Base class for objects that `ProcessMesh.spawn` creates in each process of a mesh.

        class Trainer(Actor):
            @endpoint
            def step(self, batch): ...

            @endpoint
            async def status(self): ...

    An actor's state is lost when its process fails. The restarted process constructs the actor again with the original
    arguments, so the constructor must restore any state that it needs, or else a hook: `ProcessMesh.with_restore`.
    """


def endpoint(method: F) -> F:
    """Marks a method of an `Actor` as remotely callable.

    Sync endpoints run one at a time in the worker's main thread, as signal handlers and torch expect. Async endpoints
    run concurrently on the worker's event loop, even while a sync endpoint is busy. An actor may have both kinds.

    Args:
        method: A sync or async method.

    Returns:
        The same method.
    """
    setattr(method, _ENDPOINT_ATTRIBUTE, True)
    return method


async def await_calls(actor: int) -> None:
    """Waits in a worker for the async calls of an actor, whose tasks have its number as their name."""
    import asyncio  # slow, and the definition of an actor does not need it

    if tasks := [task for task in asyncio.all_tasks() if task.get_name() == str(actor)]:
        await asyncio.wait(tasks)


def find_endpoints(cls: type) -> dict[str, bool]:
    """Returns a mapping from the name of each endpoint of `cls` to whether it is async."""
    members = ((name, getattr(cls, name, None)) for name in sorted(dir(cls)))
    return {
        name: inspect.iscoroutinefunction(method)
        for name, method in members
        if getattr(method, _ENDPOINT_ATTRIBUTE, False)
    }
