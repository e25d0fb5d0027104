"""Estimates how long a stop needs to save the training state, and learns how much time the job has left.

The controller and its head exchange two numbers through the run folder. `save_seconds` is how long a checkpoint takes,
by which the head advances its time limit warning. `save_deadline` is the Unix time at which the run must stop saving in
order to requeue itself. After a preemption, save_deadline.py uses the end of the grace time in its place.

The keepers need time as well, to store a state whose size rank 0 has written to `state_bytes`. `titan` writes
`sharded_save_bytes` instead, which reserves no time for the keepers.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from slurm_ft.core.phases import AFTER_TRAINING
from slurm_ft.core.save_time import SaveTime
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import RunState
from slurm_ft.launch.clusters import backend_of
from slurm_ft.run_folder import linked_files
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import read_number
from slurm_ft.util.io_thread import IOThread

EXCHANGE_INTERVAL = 5.0
TOLERANCE = 0.1
"""The relative change of the estimate that is passed on to the head."""
MIN_STORE_SECONDS = 15.0
"""The least time to leave for storing a snapshot and ending the run."""
WRITE_RATE = 200e6
"""A cautious guess of the bytes per second that one node writes to shared storage."""
ETA_MARGIN = 1.25
"""A training counts as finishing within its job if it would at this multiple of its step time."""


@dataclass
class SaveBudget:
    """The time that saving needs. `limit` is the head's deadline as a Unix time, if it is known."""

    spec: RunSpec
    estimate: SaveTime
    state: Callable[[], RunState]
    clock: Callable[[], float]
    takes_requests: Callable[[], bool]
    """Returns whether the program writes a checkpoint when the run stops."""
    can_save_just_in_time: Callable[[], bool]
    """Returns whether the ranks can hand their state to the keepers at any moment, as under DDP."""
    limit: float | None = None
    state_bytes: float = 0.0
    sharded_save_bytes: float = 0.0
    """The size of a checkpoint of which each node of one replica writes its share."""
    earlier_seconds: float = 0.0
    """What the previous controller of a shared run has published. It has seen more steps than a new one."""

    def store_seconds(self) -> float:
        """Returns how long the keepers may need to store the state. Each node writes its share."""
        return self.state_bytes / self.spec.replica.hosts / WRITE_RATE

    def needed_seconds(self) -> float:
        """Returns how long before the time limit the run must begin to stop.

        The other jobs of a shared run may have left by then, so that the replicas of one compute the whole batch.
        """
        replicas_of_job = max(self.spec.replicas // self.spec.policy.jobs, 1)
        seconds = self.estimate.seconds_with(replicas_of_job) + self._first_write_seconds() + self.store_seconds()
        return seconds if self.estimate.is_reliable else max(seconds, self.earlier_seconds)

    def _guessed_write_seconds(self) -> float:
        """Unless a checkpoint is known to be sharded, assumes the slowest kind: one that rank 0 writes alone."""
        return max(self.state_bytes, self.sharded_save_bytes / self.spec.replica.hosts) / WRITE_RATE

    def _first_write_seconds(self) -> float:
        """Until a checkpoint has been timed, guesses its duration.

        That can be an hour, so it applies only if the newest steps depend on that checkpoint.
        """
        is_untimed = self.takes_requests() and not self.estimate.write_seconds
        if not is_untimed:
            return 0.0
        seconds = self._guessed_write_seconds()
        if self._finishes_in_this_job(seconds) or self.can_save_just_in_time():
            return 0.0
        return seconds

    def _finishes_in_this_job(self, write_seconds: float) -> bool:
        """Returns whether the training has finished, or will have finished and saved before the time limit."""
        remaining = self.estimate.remaining_seconds
        phases = {phase for replica in self.state().replicas for phase in replica.phases.values()}
        if not remaining or phases == {AFTER_TRAINING}:
            return True
        if not self.limit:
            return False
        return self.clock() + ETA_MARGIN * remaining + write_seconds < self.limit

    async def exchange(self, paths: RunPaths, files: IOThread) -> None:
        """Publishes the estimate, and reads the head's deadline when that matters."""
        published = 0.0
        size_files = paths.state_bytes, paths.sharded_save_bytes
        if self.spec.policy.is_shared:
            with contextlib.suppress(OSError):
                earlier = await files.do(partial(read_number, paths.save_seconds))
                self.earlier_seconds = earlier or 0.0
        while backend_of(self.spec.cluster).has_time_limit:
            with contextlib.suppress(OSError):
                state_bytes, save_bytes = await files.do(lambda: [read_number(file) for file in size_files])
                self.state_bytes = state_bytes or self.state_bytes
                self.sharded_save_bytes = save_bytes or self.sharded_save_bytes
                seconds = self.needed_seconds() if self.spec.policy.extends_saves else 0.0
                if not math.isclose(seconds, published, rel_tol=TOLERANCE):
                    await files.do(partial(linked_files.write, paths.save_seconds, str(seconds)))
                    published = seconds
            is_large = self._guessed_write_seconds() > MIN_STORE_SECONDS
            if is_large or self.state().save or self.state().stop:
                await self.read_limit(paths, files)
            await asyncio.sleep(EXCHANGE_INTERVAL)

    async def read_limit(self, paths: RunPaths, files: IOThread) -> None:
        """Reads the head's deadline. If the file has none, the last known deadline stays."""
        limit = await files.do(partial(read_number, paths.save_deadline))
        if limit:
            self.limit = limit
