"""What the functions that run in a worker need of that worker. Each process has at most one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from slurm_ft.errors import UsageError
from slurm_ft.mesh.transport.framing import Header


@dataclass(frozen=True)
class WorkerLink:
    """A worker's connection to its mesh.

    Attributes:
        config: The settings from the host process.
        loop: The event loop of the worker's second thread.
        send: Sends a message to the client, from any thread.
        on_loss: Called in the loop with each message that other processes are lost.
        on_confirmation: Called in the loop with the client's answer whether a torchft quorum may commit.
    """

    config: dict[str, Any]
    loop: asyncio.AbstractEventLoop
    send: Callable[[Header], None]
    on_loss: set[Callable[[Header], None]] = field(default_factory=set)
    on_confirmation: set[Callable[[Header], None]] = field(default_factory=set)

    @property
    def device(self) -> int:
        """The index of this worker's GPU among the visible ones."""
        return int(self.config["device"])


_link: WorkerLink | None = None


def set_link(value: WorkerLink) -> None:
    global _link
    _link = value


def link() -> WorkerLink:
    if _link is None:
        raise UsageError("this process is not a mesh worker", "use this in an actor, or a function for `mesh.call`")
    return _link
