"""Launches, watches and kills the job steps of a mesh: one for each slot.

Everything here runs on the owner's event loop. The owner decides how to recover from a loss (decisions.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol, TypeVar

from slurm_ft.errors import LaunchError
from slurm_ft.launch.base import Ended, Launcher, StepHandle
from slurm_ft.mesh.values import log
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.aio import Tasks

KILL_TIMEOUT = 15.0


@dataclass(frozen=True)
class HostStep:
    """A launch request for one process on one node. Separate job steps let each node be replaced independently."""

    paths: RunPaths
    name: str
    hosts: tuple[str]
    log: Path
    argv: list[str]

    def agent_argv(self) -> list[str]:
        return self.argv


class HostSteps:
    """The current job step of each slot, and the owner's background tasks. `name` names the owner in logs.

    Only the current job step of a slot is reported when it exits, so an exit is never blamed on its replacement.
    """

    def __init__(self, launcher: Launcher, name: str) -> None:
        self._launcher = launcher
        self.current: dict[int, StepHandle] = {}
        self.tasks = Tasks(lambda error: log.error("%s: internal slurm-ft error", name, exc_info=error))
        self.spawn = self.tasks.spawn
        self.kill_tasks: set[asyncio.Task[None]] = set()

    def launch(
        self, slot: int, request: HostStep, on_exit: Callable[[Ended], None], on_error: Callable[[str], None]
    ) -> bool:
        """Starts the job step of a slot and watches it. If it cannot start, calls `on_error` and returns False."""
        try:
            step = self._launcher.launch(request)
        except LaunchError as error:
            on_error(error.message)
            return False
        self.current[slot] = step
        self.spawn(self._watch(slot, step, on_exit))
        return True

    async def _watch(self, slot: int, step: StepHandle, on_exit: Callable[[Ended], None]) -> None:
        ended = await step.wait()
        if self.current.get(slot) is step:
            on_exit(ended)

    def retire(self, slot: int, unreachable: bool) -> StepHandle | None:
        """Stops watching a slot's job step. Returns it if its replacement must wait for `kill_step`.

        If its node may be `unreachable`, it is killed in the background instead, because that can take long.
        """
        step = self.current.pop(slot, None)
        if step is None or not unreachable:
            return step
        task = asyncio.get_running_loop().create_task(kill_step(step))
        self.kill_tasks.add(task)
        task.add_done_callback(self.kill_tasks.discard)
        return None


async def kill_step(step: StepHandle | None) -> None:
    """Kills a job step, and waits a limited time for its exit."""
    if step is None:
        return
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(KILL_TIMEOUT):  # wait_for could swallow a cancellation
            await step.kill()
            await step.wait()


class Monitored(Protocol):
    last_seen: float


S = TypeVar("S", bound=Monitored)


async def monitor_heartbeats(
    slots: Callable[[], Iterable[S]],
    timeout_of: Callable[[S], float | None],
    on_silent: Callable[[S, str], None],
    interval: float,
    pause_threshold: float,
) -> None:
    """Calls `on_silent` with each slot whose heartbeats have timed out, and the cause. A timeout of None skips a slot.

    A gap of `pause_threshold` seconds between two checks means that this process was paused and could not receive
    heartbeats, so all timers start again.
    """
    last_check = time.monotonic()
    while True:
        await asyncio.sleep(interval)
        now = time.monotonic()
        was_paused = now - last_check > pause_threshold
        last_check = now
        for slot in slots():
            timeout = timeout_of(slot)
            if was_paused:
                slot.last_seen = now
            elif timeout is not None and now - slot.last_seen > timeout:
                on_silent(slot, f"no heartbeat for {timeout:g} s")
