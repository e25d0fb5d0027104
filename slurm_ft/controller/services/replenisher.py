"""Submits and cancels the jobs of `--replenish`, as core/replenish.py decides.

Slurm's queue is listed before each submission, and jobs that the log lacks are adopted. So a controller that dies
between sbatch and its event, or an sbatch whose answer is lost, leads to no second job. Otherwise Slurm is asked only
while a job waits, once a minute.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable
from functools import partial

from slurm_ft.controller.replacement_job import ReplacementJob, job_name
from slurm_ft.core import replenish
from slurm_ft.core.event_data import RecordEvent
from slurm_ft.core.events import Kind
from slurm_ft.core.state import RunState
from slurm_ft.errors import LaunchError, UsageError
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SlurmClient, Unreachable
from slurm_ft.util.io_thread import IOThread

POLL_INTERVAL = 1.0
QUERY_INTERVAL = 60.0
"""Seconds between two listings of the queue, and before a command is repeated that Slurm has not answered."""
FINAL_TIMEOUT = 5.0

log = logging.getLogger("slurm_ft.controller")


class Replenisher:
    """`may_act` returns whether this controller still has the lease."""

    def __init__(
        self,
        paths: RunPaths,
        state: Callable[[], RunState],
        record: RecordEvent,
        clock: Callable[[], float],
        may_act: Callable[[], bool],
    ) -> None:
        self._paths = paths
        self._state = state
        self._record = record
        self._clock = clock
        self._may_act = may_act
        self._client = SlurmClient()
        self._thread = IOThread("replenish")  # it keeps the calls in order, and cannot delay the exit
        self._listed_at = -math.inf
        self._unanswered_at = -math.inf
        self._may_have_unknown_job = True

    async def run(self) -> None:
        while True:
            await self.advance()
            await asyncio.sleep(POLL_INTERVAL)

    async def advance(self) -> None:
        """Does what is due now."""
        now = self._clock()
        if now - self._unanswered_at < QUERY_INTERVAL or not self._may_act():
            return
        expects_change = self._may_have_unknown_job or bool(replenish.waiting_jobs(self._state()))
        is_listing_due = expects_change and now - self._listed_at >= QUERY_INTERVAL
        wants_job = isinstance(replenish.next_action(now, self._state()), replenish.Submit)
        is_listed = (is_listing_due or wants_job) and await self._list_queue()

        match replenish.next_action(self._clock(), self._state()):
            case replenish.Submit() as action if is_listed and self._may_act():
                await self._submit(action)
            case replenish.Cancel(job_id, why):
                await self._cancel(job_id, why)
            case replenish.ResetLimit(job_id):
                self._record(Kind.SUBMISSION_LIMIT, reached=False, job_id=job_id)
            case replenish.ReportLimit(tries):
                self._record(Kind.SUBMISSION_LIMIT, reached=True, tries=tries, logs=str(self._paths.replacement_logs))

    async def end(self) -> None:
        """Cancels the jobs that have not joined. Call it after `run` has been cancelled."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FINAL_TIMEOUT):
                if self._may_have_unknown_job:
                    await self._list_queue()
                for job_id in replenish.waiting_jobs(self._state()):
                    await self._cancel(job_id, "the run has ended")
                with contextlib.suppress(OSError):  # it has the job's environment, which may include secrets
                    await self._thread.do(self._paths.replacement_job.unlink)

    async def _list_queue(self) -> bool:
        """Makes the state agree with Slurm's queue. Returns whether Slurm has answered."""
        listed = await self._thread.do(lambda: self._client.jobs_named(job_name(self._paths)))
        if isinstance(listed, Unreachable):
            self._pause(listed.reason)
            return False
        self._listed_at = self._clock()
        self._may_have_unknown_job = False
        for job_id in replenish.waiting_jobs(self._state()):
            if job_id not in listed:
                self._record(Kind.JOB_WITHDRAWN, job_id=job_id, why="it has ended", cancelled=False)
        known = self._state().submissions
        for job_id, nodes in listed.items():
            if job_id not in known.jobs and job_id not in known.withdrawn:
                self._record(Kind.JOB_SUBMITTED, job_id=job_id, nodes=nodes)
        return True

    async def _submit(self, action: replenish.Submit) -> None:
        paths = self._paths
        avoided = replenish.nodes_to_avoid(self._state())
        self._may_have_unknown_job = True
        try:
            job_id = await self._thread.do(lambda: ReplacementJob.read(paths).submit(paths, action.nodes, avoided))
        except LaunchError as error:
            self._record(Kind.SUBMISSION_FAILED, why=error.message)
            return
        self._may_have_unknown_job = False
        self._record(Kind.JOB_SUBMITTED, job_id=job_id, nodes=action.nodes, replicas=list(action.replicas))

    async def _cancel(self, job_id: str, why: str) -> None:
        try:
            response = await self._thread.do(partial(self._client.cancel, job_id))
        except UsageError as error:
            response = Unreachable(error.message)
        if isinstance(response, Unreachable):
            self._pause(response.reason)
        else:
            self._record(Kind.JOB_WITHDRAWN, job_id=job_id, why=why, cancelled=True)

    def _pause(self, reason: str) -> None:
        log.warning("--replenish waits for Slurm: %s", reason)
        self._unanswered_at = self._clock()
