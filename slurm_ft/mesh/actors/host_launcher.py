"""Runs the host process (host.py) on each node of a mesh, and reports the nodes that fail.

Each slot has one job step. Everything here runs on the mesh's event loop, and the supervisor decides how to recover.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import signal
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from slurm_ft.errors import LaunchError, without_hints
from slurm_ft.launch.base import Ended, Launcher, StepHandle
from slurm_ft.mesh.actors.recorder import MeshRecorder
from slurm_ft.mesh.calls.state import MeshProcess, MeshSlot, MeshState, ProcessState
from slurm_ft.mesh.lifetime.own_job import OwnJob
from slurm_ft.mesh.lifetime.tether import Tether
from slurm_ft.mesh.values import log
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.aio import Tasks
from slurm_ft.util.files import read_log
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.own_python import own_python

KILL_TIMEOUT = 15.0
CHECK_INTERVAL = 0.5
"""Seconds between heartbeat checks."""
PAUSE_THRESHOLD = 2.0
"""After a longer gap between two checks, all timers start again: a paused process cannot receive heartbeats."""


@dataclass(frozen=True)
class _HostStep:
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
        self, slot: int, request: _HostStep, on_exit: Callable[[Ended], None], on_error: Callable[[str], None]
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
        """Stops watching a slot's job step. Returns it if its replacement must wait for `_kill_step`.

        If its node may be `unreachable`, it is killed in the background instead, because that can take long.
        """
        step = self.current.pop(slot, None)
        if step is None or not unreachable:
            return step
        task = asyncio.get_running_loop().create_task(_kill_step(step))
        self.kill_tasks.add(task)
        task.add_done_callback(self.kill_tasks.discard)
        return None


async def _kill_step(step: StepHandle | None) -> None:
    """Kills a job step, and waits a limited time for its exit."""
    if step is None:
        return
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(KILL_TIMEOUT):  # wait_for could swallow a cancellation
            await step.kill()
            await step.wait()


class HostLauncher:
    """Starts, watches and stops the host processes. Runs only on the mesh's event loop.

    It calls `on_silent` for a node whose heartbeats have timed out, and `on_lost` for one that has failed in another
    way. Both get the node's slot and the cause.
    """

    def __init__(
        self,
        mesh_state: MeshState,
        history: MeshRecorder,
        mesh_id: str,
        steps: HostSteps,
        on_lost: Callable[[MeshSlot, str], None],
        on_silent: Callable[[MeshSlot, str], None],
    ) -> None:
        self._state = mesh_state
        self._history = history
        self._id = mesh_id
        self._steps = steps
        self._on_lost = on_lost
        self._on_silent = on_silent
        self.job: OwnJob | None = None
        """The Slurm job, or None for a local mesh."""
        self.stops_if_job_ends: Callable[[], Awaitable[bool]]
        """Asks Slurm. If the job is ending, it starts to stop the mesh and returns True."""

    def start(self, address: str) -> None:
        """Launches a host process on every node and starts monitoring heartbeats."""
        self.tether = Tether(address)
        for slot in self._state.slots:
            self._launch(slot)
        self._steps.spawn(self._monitor_heartbeats())

    async def relaunch(self, slot: MeshSlot, old: StepHandle | None) -> None:
        """Kills a node's old job step, if there is one, and launches the next."""
        await _kill_step(old)
        if not self._state.stopping:
            self._launch(slot)

    async def has_left_job(self, slot: MeshSlot) -> bool:
        """Returns whether Slurm has removed the node from the job."""
        if self.job is None:
            return False
        return await _ask_slurm(partial(self.job.has_lost, slot.host))

    async def stop(self, grace: float) -> None:
        """Stops all host processes, and cancels all background tasks of the supervisor."""
        for slot in self._state.slots:
            if slot.peer:
                self._state.socket.send(slot.peer, {"k": "stop", "grace": grace})
        await asyncio.gather(*(self._wait_for_exit(slot, grace + 3.0) for slot in self._state.slots))
        await asyncio.gather(*self._steps.kill_tasks, return_exceptions=True)
        await self._steps.tasks.cancel_all()
        self.tether.close()

    async def _wait_for_exit(self, slot: MeshSlot, seconds: float) -> None:
        """Waits for a host process to exit. Kills its job step after `seconds`, or at once if it is not connected."""
        step = self._steps.current.get(slot.number)
        if step is not None and slot.peer:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await step.wait()
                    return
        await _kill_step(step)

    async def _monitor_heartbeats(self) -> None:
        last_check = time.monotonic()
        while True:
            await asyncio.sleep(CHECK_INTERVAL)
            now = time.monotonic()
            was_paused = now - last_check > PAUSE_THRESHOLD
            last_check = now
            timeout = self._state.policy.agent_timeout
            for slot in self._state.slots:
                if was_paused:
                    slot.last_seen = now
                elif slot.state is ProcessState.UP and now - slot.last_seen > timeout:
                    self._on_silent(slot, f"no heartbeat for {timeout:g} s")

    def _launch(self, slot: MeshSlot) -> None:
        request = self._request_for(slot)
        incarnation = slot.incarnation
        slot.last_seen = time.monotonic()
        slot.state = ProcessState.STARTING
        self._history.launched(slot)
        on_exit = partial(self._on_exit, slot, incarnation, request.log)
        if self._steps.launch(slot.number, request, on_exit, on_error=partial(self._on_lost, slot)):
            self._steps.spawn(self._enforce_start_timeout(slot, incarnation))

    def _request_for(self, slot: MeshSlot) -> _HostStep:
        paths = self._state.paths
        name = f"sft-m{self._id}-h{slot.number}-i{slot.incarnation}"
        log_file = paths.root / "hosts" / f"{slot.number}-{slot.incarnation}.log"
        argv = [
            *own_python(),
            "-m",
            "slurm_ft.mesh.actors.host",
            f"--folder={paths.root}",
            f"--slot={slot.number}",
            f"--incarnation={slot.incarnation}",
            f"--client={json.dumps(self.tether.client)}",
        ]
        return _HostStep(paths, name, (slot.host,), log_file, argv)

    def _on_exit(self, slot: MeshSlot, incarnation: int, log_file: Path, ended: Ended) -> None:
        cause = _describe_exit(ended, log_file)
        if ended.code == 128 + signal.SIGTERM and not self._state.stopping:
            self._steps.spawn(self._on_terminated(slot, incarnation, cause))
        else:
            self._on_lost(slot, cause)

    async def _on_terminated(self, slot: MeshSlot, incarnation: int, cause: str) -> None:
        """Reports a job step that has got SIGTERM as lost, unless the whole job is ending.

        Slurm terminates all job steps when the job is cancelled or reaches its time limit. That is no failure.
        """
        if self.job and await _ask_slurm(self.job.is_preempted):
            cause = "Slurm has preempted the job and ended its job step"
        if await self.stops_if_job_ends():
            return
        if slot.incarnation == incarnation:
            self._on_lost(slot, cause)

    async def _enforce_start_timeout(self, slot: MeshSlot, incarnation: int) -> None:
        timeout = self._state.policy.launch_timeout
        await asyncio.sleep(timeout)
        is_late = any(_has_not_started(process, incarnation) for process in self._state.processes_of(slot))
        if is_late and slot.incarnation == incarnation:
            self._on_lost(slot, f"its workers did not start within {timeout:g} s")


def _has_not_started(process: MeshProcess, incarnation: int) -> bool:
    """Returns whether this incarnation of a worker has neither come up nor failed."""
    if process.incarnation != incarnation or process.state not in (ProcessState.STARTING, ProcessState.RECOVERING):
        return False
    return process.failure is None or process.failure.incarnation < incarnation


def _describe_exit(ended: Ended, log_file: Path) -> str:
    """Returns how a host process has ended, with the last line of its log, which usually explains why."""
    lines = without_hints(read_log(log_file, 0)).strip().splitlines()
    return f"{ended.what}: {lines[-1][:300]}" if lines else ended.what


async def _ask_slurm(question: Callable[[], bool]) -> bool:
    with contextlib.closing(IOThread("slurm-ft-mesh-job")) as thread:
        return await thread.do(question)
