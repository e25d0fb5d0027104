"""Reads the run folder of a training mesh until its run has ended."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from functools import partial

from slurm_ft.core.events import Event, Kind
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.mesh.training.outcomes import (
    Outcome,
)
from slurm_ft.mesh.training.replica_tracker import ReplicaTracker
from slurm_ft.mesh.training.training_run import TrainingRun
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.event_log import Follower
from slurm_ft.util.io_thread import IOThread

MIN_POLL_INTERVAL = 0.02
MAX_POLL_INTERVAL = 1.0
"""The run folder is read often after news from a relay, and then less and less."""
STALE_LEASE = 15.0
"""Seconds without a renewal after which Slurm is asked about the job, and between two such queries."""


class RunWatcher:
    """Passes a run's events to its tracker, and finds out when and how the run ends.

    Args:
        run: The run.
        tracker: Gets the events.
        files: The thread for calls that block.
        news: Set when there is a reason to read the run folder.
        why_job_ends: Blocks, and returns None unless the run's job is ending.
        on_update: Called after the tracker has got each batch of events.
    """

    def __init__(
        self,
        run: TrainingRun,
        tracker: ReplicaTracker,
        files: IOThread,
        news: asyncio.Event,
        why_job_ends: Callable[[], str | None],
        on_update: Callable[[], None],
    ) -> None:
        self._run = run
        self._tracker = tracker
        self._files = files
        self._news = news
        self._why_job_ends = why_job_ends
        self._on_update = on_update
        self._end_reason = ""

    async def wait(self, events: Follower) -> Outcome:
        """Applies the run's events until the head has released the run folder or is gone. Returns its end."""
        watch = lease.LeaseWatch()
        interval = MIN_POLL_INTERVAL
        queried_at = 0.0
        while True:
            claim = await self._files.do(partial(lease.newest_if_readable, self._run.paths.lease))
            with contextlib.suppress(OSError):
                if self._apply_until_takeover(await self._files.do(events.poll)):
                    return self._recorded_end_or(EXIT_TRY_AGAIN, "another program has taken its run over")
            released_with = claim.ended if claim is not None else None
            if released_with is not None and self._tracker.run.ended is not None:
                return self._recorded_end_or(released_with, "")
            now = time.monotonic()
            silence = watch.unchanged(now, claim)
            is_query_due = min(silence, now - queried_at) > STALE_LEASE
            if is_query_due:
                queried_at = now
                if outcome := await self._check_silent_head(released_with, silence):
                    return outcome
            interval = min(1.5 * interval, MAX_POLL_INTERVAL)
            if await self._wait_for_news(interval):
                interval = MIN_POLL_INTERVAL

    async def _check_silent_head(self, released_with: int | None, silence: float) -> Outcome | None:
        """Returns the outcome of a run whose lease has not changed for `silence` seconds, or None if it may go on.

        `released_with` is the exit code in the lease, if the head has released it.
        """
        why = await self._files.do(self._why_job_ends)
        if released_with is not None:  # a full folder has lost the last events
            return self._recorded_end_or(released_with, why or "its run has ended")
        if why is not None:
            return self._recorded_end_or(EXIT_TRY_AGAIN, why)
        has_ended = self._tracker.run.ended is not None
        if has_ended or silence > self._run.spec.policy.orphan_timeout:
            return self._recorded_end_or(EXIT_TRY_AGAIN, "its run has lost its head")
        return None

    async def _wait_for_news(self, timeout: float) -> bool:
        """Waits until there is a reason to read the run folder. Returns False if the timeout expires first."""
        has_news = False
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                await self._news.wait()
            has_news = True
        self._news.clear()
        return has_news

    def _apply_until_takeover(self, events: list[Event]) -> bool:
        """Passes events to the tracker.

        Returns True at the start of a later session, which a client may find after a long pause.
        """
        tracker = self._tracker
        for event in events:
            if event.kind is Kind.RUN_STARTED and tracker.run.replicas:
                return True
            if event.kind is Kind.RUN_ENDED:
                self._end_reason = str(event.data.get("why", ""))
            tracker.observe(event)
        tracker.update()
        self._on_update()
        return False

    def _recorded_end_or(self, code: int, why: str) -> Outcome:
        """Returns the run's exit code and its reason, or the arguments if the run has not recorded its end."""
        ended = self._tracker.run.ended
        if ended is None:
            return Outcome(code, why)
        return Outcome(ended, self._end_reason)
