"""The recoveries that are in progress in a default mesh."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine
from typing import Any

from slurm_ft.mesh.actors.giving_up import GivingUp
from slurm_ft.mesh.actors.host_steps import HostSteps
from slurm_ft.mesh.actors.losses import processes_in
from slurm_ft.mesh.calls.state import (
    MeshState,
    ProcessState,
)
from slurm_ft.mesh.decisions import Action, MeshLoss
from slurm_ft.mesh.values import log

HANDLER_POLL_INTERVAL = 0.02


class Recovery:
    """A recovery that waits for its decision. Meanwhile, its processes may fail again, or be restarted or given up.

    When two failures overlap, the later one replaces the processes' failure, and only its recovery is executed.
    """

    def __init__(self, mesh_state: MeshState, loss: MeshLoss) -> None:
        self._state = mesh_state
        self._slot = mesh_state.slots[loss.slot]
        self._slot_incarnation = self._slot.incarnation
        self._processes = processes_in(mesh_state, loss)
        self._incarnations = [process.incarnation for process in self._processes]
        self._failures = [process.failure for process in self._processes]

    def is_superseded(self) -> bool:
        """Returns whether a stop, a restart or another failure has made this recovery obsolete."""
        if self._state.stopping or self._slot.incarnation != self._slot_incarnation:
            return True
        was_restarted = self._incarnations != [process.incarnation for process in self._processes]
        has_failed_again = self._failures != [process.failure for process in self._processes]
        is_needed = any(process.state is ProcessState.RECOVERING for process in self._processes)
        return was_restarted or has_failed_again or not is_needed


class RecoveryTasks:
    """Runs the asynchronous parts of recoveries, and counts those in progress."""

    def __init__(self, mesh_name: str, steps: HostSteps, giving_up: GivingUp) -> None:
        self._mesh_name = mesh_name
        self._steps = steps
        self._giving_up = giving_up
        self._in_progress = 0

    def start(self, loss: MeshLoss, work: Coroutine[Any, Any, None]) -> None:
        """Runs a recovery task. If the task raises, propagates the failure so that no call waits forever."""
        self._in_progress += 1
        self._steps.spawn(self._run(loss, work))

    async def wait(self, timeout: float) -> None:
        """Waits up to `timeout` seconds until no task is in progress."""
        deadline = time.monotonic() + timeout
        while self._in_progress and time.monotonic() < deadline:
            await asyncio.sleep(HANDLER_POLL_INTERVAL)

    async def _run(self, loss: MeshLoss, work: Coroutine[Any, Any, None]) -> None:
        try:
            await work
        except Exception:
            log.exception("mesh %s: recovery failed with an internal slurm-ft error", self._mesh_name)
            self._giving_up.execute(loss, Action.PROPAGATE)
        self._in_progress -= 1
