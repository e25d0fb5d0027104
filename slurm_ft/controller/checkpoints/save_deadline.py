"""Extends the time for a requested checkpoint while the ranks make progress, as far as the job's time limit allows.

The controller and its head exchange two numbers through the run folder. `save_seconds` is how long a checkpoint takes,
by which the head advances its time limit warning. `save_deadline` is the Unix time at which the run must stop saving in
order to requeue itself. After a preemption, the end of the grace time takes its place.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from slurm_ft.controller.stopping import Stopper
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core.events import Kind
from slurm_ft.core.save_time import SaveTime
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.launch.clusters import backend_of
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import read_number, write_atomic
from slurm_ft.util.io_thread import IOThread

EXCHANGE_INTERVAL = 5.0
TOLERANCE = 0.1
"""The relative change of the estimate that is passed on to the head."""


@dataclass
class SaveDeadline:
    spec: RunSpec
    estimate: SaveTime
    stopper: Stopper
    training: TrainingTracker
    clock: Callable[[], float]
    limit: float | None = None

    def endangers_requeue(self) -> bool:
        """A just-in-time checkpoint may use the ranks' grace period. Any longer, and the job could not requeue itself.

        Slurm itself requeues a preempted job that takes too long.
        """
        must_requeue = self.stopper.supervisor.state.stop_code == EXIT_TRY_AGAIN and self.stopper.preemption is None
        return must_requeue and bool(self.limit and self.clock() > self.limit + self.spec.policy.stop_grace)

    def check(self) -> None:
        """Extends the open request once half of its time is over, so that it also outlasts a controller restart."""
        supervisor = self.stopper.supervisor
        policy = self.spec.policy
        now = self.clock()
        preemption = self.stopper.preemption
        if self.endangers_requeue() and any(replica.jit.writing for replica in supervisor.state.replicas):
            self.stopper.cancel("the time limit leaves no time for the just-in-time checkpoint")
        if not policy.extends_saves or self.stopper.hurried:
            return
        self.estimate.sample(self.training.progress.replicas.items(), now)
        state = supervisor.state
        if state.save is None or state.save.due - now > policy.save_within / 2:
            return
        # After a warning of a time limit that the head does not know, more time could cost the run its requeue.
        is_signaled = state.stop_code == EXIT_TRY_AGAIN and not state.giving_up
        warned = backend_of(self.spec.cluster).has_time_limit and is_signaled
        limit = self.limit or (0.0 if warned else math.inf)
        if preemption is not None:
            limit = preemption.grace_ends or math.inf
        due = min(self.estimate.deadline(state, now), limit)
        if due > max(now, state.save.due) + 1.0:
            supervisor.record(Kind.SAVE_EXTENDED, id=state.save.id, within=round(due - now, 1))

    async def exchange(self, paths: RunPaths, files: IOThread) -> None:
        """Publishes the estimate, and reads the head's deadline while the run saves or stops."""
        published = 0.0
        while backend_of(self.spec.cluster).has_time_limit:
            with contextlib.suppress(OSError):
                seconds = self.estimate.seconds if self.spec.policy.extends_saves else 0.0
                if not math.isclose(seconds, published, rel_tol=TOLERANCE):
                    await files.do(partial(write_atomic, paths.save_seconds, str(seconds)))
                    published = seconds
            if self.stopper.supervisor.state.save or self.stopper.supervisor.state.stop:
                self.limit = await files.do(partial(read_number, paths.save_deadline)) or self.limit
            await asyncio.sleep(EXCHANGE_INTERVAL)
