"""Tells a command that follows a run when nothing more will happen, also for a shared run that is between two jobs."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable

from slurm_ft.observe import liveness, runs
from slurm_ft.observe.jobs import JobWatch, job_of
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient, Unreachable, cluster_of


class DesertedCheck:
    """Callable that returns True once a run has no live head and, if it is shared, none of its jobs is left."""

    def __init__(self, paths: RunPaths, clock: Callable[[], float] = time.monotonic) -> None:
        self._paths = paths
        self._clock = clock
        self._is_abandoned = liveness.AbandonedCheck(paths)
        self._queried_at = -math.inf
        self._has_jobs = False  # it stays so on a machine without Slurm

    def __call__(self) -> bool:
        if not self._is_abandoned():
            return False
        if self._clock() - self._queried_at >= JobWatch.MAX_INTERVAL:
            self._query()
            self._queried_at = self._clock()
        return not self._has_jobs

    def _query(self) -> None:
        status = runs.read(self._paths, time.time()).status
        if not status.is_shared:
            self._has_jobs = False
            return
        tasks = SlurmClient(cluster=cluster_of(os.environ)).array_tasks(job_of(self._paths, status))
        if not isinstance(tasks, Unreachable):
            self._has_jobs = bool(tasks)
