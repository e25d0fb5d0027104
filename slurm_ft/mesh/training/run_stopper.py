"""The steps with which a client brings the run of its training mesh to an end."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial

from slurm_ft.mesh.calls.state import MeshState, ProcessState
from slurm_ft.mesh.lifetime.stop_requests import request_stop
from slurm_ft.mesh.training.replica_tracker import HAS_WORKERS, ReplicaTracker
from slurm_ft.mesh.training.run_watcher import MAX_POLL_INTERVAL, MIN_POLL_INTERVAL
from slurm_ft.mesh.training.training_run import TrainingRun
from slurm_ft.mesh.values import log
from slurm_ft.util.io_thread import IOThread


class RunStopper:
    """Waits for calls, closes the workers and requests the stop. Runs only on the mesh's event loop.

    `files` is the thread for calls that block. It sets `news` when there is a reason to read the run folder.
    """

    def __init__(
        self, mesh_state: MeshState, run: TrainingRun, tracker: ReplicaTracker, files: IOThread, news: asyncio.Event
    ) -> None:
        self._mesh = mesh_state
        self._run = run
        self._tracker = tracker
        self._files = files
        self._news = news

    def has_calls_in_flight(self) -> bool:
        return any(process.sent for process in self._mesh.processes)

    async def wait_for_calls(self, timeout: float) -> None:
        await self._wait_until(lambda: not self.has_calls_in_flight(), timeout)

    async def request_stop(self, code: int, why: str) -> None:
        """Writes a stop request. While that fails, also sends the request through the relays.

        A file needs no running replica, and a message needs no space in the run folder.
        """
        write = partial(request_stop, self._run.files, code, why)
        while not self._run.ended.is_set() and not await self._files.do(write):
            self._mesh.send(range(self._mesh.extent.size), {"k": "stop_run", "why": why, "code": code})
            await asyncio.sleep(MAX_POLL_INTERVAL)
        self._news.set()

    async def let_workers_exit(self, timeout: float) -> None:
        """Closes the workers' connections, and waits up to `timeout` seconds for their exit.

        Idle workers finalize their actors, and exit with code 0.
        """
        mesh = self._mesh
        replicas = {mesh.rank_of(process)[0] for process in mesh.processes if process.state is ProcessState.UP}

        def have_exited() -> bool:
            return all(self._tracker.run.replicas[number].state not in HAS_WORKERS for number in replicas)

        self.close_workers()
        mesh.stopping = True
        await self._wait_until(have_exited, timeout)
        if not have_exited():
            log.warning("mesh %s: terminating the processes that have not exited within %g s", mesh.name, timeout)

    def close_workers(self) -> None:
        self._mesh.send(range(self._mesh.extent.size), {"k": "close"})

    async def _wait_until(self, condition: Callable[[], bool], timeout: float) -> None:
        """Waits until the condition holds, the timeout expires or the run ends."""
        deadline = time.monotonic() + timeout
        while not condition() and time.monotonic() < deadline and not self._run.ended.is_set():
            await asyncio.sleep(MIN_POLL_INTERVAL)
