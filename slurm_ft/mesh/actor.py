"""What code inside a process of a mesh uses: actors, their endpoints, and where it is.

    class Trainer(Actor):
        def __init__(self, config): ...
        @endpoint
        def step(self, x): ...          # one at a time, in the process's main thread
        @endpoint
        async def status(self): ...     # several at a time, on the process's event loop

A sync endpoint runs in the main thread, where signal handlers and torch expect to be, and holds up the sync
calls behind it; an async one does not, and answers while a sync one is busy. One actor may have both.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, TypeVar

F = TypeVar("F", bound=Callable[..., Any])
_MARK = "__slurm_ft_endpoint__"


class Actor:
    """The base of classes that `mesh.spawn` puts into processes. State lives as long as its process does:
    after a repair the actor is made anew with the same arguments, and restores what it needs itself."""


def endpoint(method: F) -> F:
    """Mark a method of an actor as one that can be called from outside."""
    setattr(method, _MARK, True)
    return method


def endpoints_of(cls: type) -> dict[str, bool]:
    """The names of a class's endpoints, and whether each is async."""
    found = ((name, getattr(cls, name, None)) for name in sorted(dir(cls)))
    return {name: inspect.iscoroutinefunction(method) for name, method in found if getattr(method, _MARK, False)}
