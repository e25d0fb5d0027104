"""Passes the steps and checkpoints of a Monarch program on to the controller. The client calls this in the ranks."""

from __future__ import annotations

import asyncio
import functools
import os
import threading
from collections.abc import Mapping
from typing import Any, NamedTuple

from slurm_ft.mesh.client_port import Client
from slurm_ft.mesh.lifetime import holder
from slurm_ft.train.recovery.pending_checkpoint import PendingCheckpoint
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.stopping import pause


class ProgramCheckpoint(NamedTuple):
    """A checkpoint of the program. If it `is_requested`, it has the ID of the request."""

    id: str
    step: int
    is_requested: bool

    def pending(self) -> PendingCheckpoint:
        return PendingCheckpoint(self.id, self.step, own=not self.is_requested, final=False, removable=True)


class _Requests:
    """Refuses save requests once the client is gone, so that the run does not wait for them.

    Until then it only notes them: the client reads the requests from the run's events.
    """

    def __init__(self, client: Client) -> None:
        self._latest = ""
        self._has_client = True
        threading.Thread(target=self._await_loss, args=(client,), name="slurm-ft-client", daemon=True).start()

    def receive(self, command: Mapping[str, Any]) -> None:
        if not command.get("periodic"):
            self._latest = command["id"]
            self._refuse_without_client()

    def _await_loss(self, client: Client) -> None:
        holder.hold(client, os.environ.get("SLURM_JOB_ID", ""))
        self.refuse()

    def refuse(self) -> None:
        self._has_client = False
        self._refuse_without_client()

    def _refuse_without_client(self) -> None:
        if self._latest and self._latest not in _answered and not self._has_client:
            checkpoint = ProgramCheckpoint(self._latest, progress.latest.get("step", 0), is_requested=True)
            checkpoint.pending().finish(wrote=False)


_requests_of = functools.cache(_Requests)
_answered: set[str] = set()


async def accept_requests(client: Client, every: str, keep: int) -> None:
    """Tells the controller that the program can save."""
    progress.COMMANDS["save"] = _requests_of(client).receive
    pause.announce(pause.CHECKPOINT)
    progress.send("can_save", every=every, keep=keep)


async def refuse_requests(client: Client) -> None:
    """Makes this rank decline save requests, because the program is closing the job."""
    _requests_of(client).refuse()


async def report(step: int, loss: float | None, total_steps: int | None) -> None:
    progress.report(step, loss, total_steps=total_steps)


async def begin(checkpoint: ProgramCheckpoint) -> None:
    """Reports that the program is about to write a checkpoint."""
    checkpoint.pending().announce()


async def finish(checkpoint: ProgramCheckpoint, path: str, error: str) -> None:
    """Reports the result of a checkpoint, with this rank as its writer."""
    _answered.add(checkpoint.id)
    await asyncio.to_thread(checkpoint.pending().finish, path, wrote=not error, error=error)


async def leave_to_others(checkpoint: ProgramCheckpoint) -> None:
    """Answers a save request whose result another rank has reported."""
    _answered.add(checkpoint.id)
    checkpoint.pending().finish(wrote=False)
