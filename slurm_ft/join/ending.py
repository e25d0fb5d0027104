"""Notices that this job is about to end: by its time limit, by a signal or on request.

A preemption with a grace time signals only the job steps, so the controller learns of it from their agents.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import signal
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from slurm_ft import env
from slurm_ft.core.decide import LAST_SAVE_TIMEOUT
from slurm_ft.core.job_state import KILL_WAIT, LeaveCause
from slurm_ft.core.spec import Policy
from slurm_ft.head.alarm import WARNING_TOLERANCE
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm import job_signals
from slurm_ft.slurm.client import JobView, SlurmClient
from slurm_ft.submit.time_limit import SLACK_SECONDS, is_fatal, lead_seconds, warning_seconds
from slurm_ft.util.coherence import refreshed
from slurm_ft.util.files import read_number
from slurm_ft.wire.job_messages import LeaveRequest

RETRY_INTERVAL = 30.0
"""Seconds between attempts to get the job's remaining time from Slurm."""
LIMIT_POLL_INTERVAL = 300.0
ESTIMATE_POLL_INTERVAL = 5.0
REQUEST_POLL_INTERVAL = 1.0
WARNING_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)
INTERRUPTS = (signal.SIGINT, signal.SIGHUP)


class JobEnding:
    """`on_change` is called when `request` has changed. `ends` is the Unix time of the time limit, once it is known."""

    def __init__(self, paths: RunPaths, policy: Policy, on_change: Callable[[], None]) -> None:
        self._paths = paths
        self._policy = policy
        self._on_change = on_change
        self._job_signal = job_signals.parse_signal(os.environ.get(env.SIGNAL, ""))
        self._request: LeaveRequest | None = None
        self._due = math.inf
        self._extra_lead = 0.0
        self.ends: float | None = None
        self.is_interrupted = False
        """Whether the user has pressed Ctrl-C twice."""

    @property
    def request(self) -> LeaveRequest | None:
        """The reason to leave, with the time that is left for that, or None if the job stays."""
        if self._request is None:
            return None
        return {**self._request, "within": max(0.0, self._due - time.monotonic())}

    def _leave(self, cause: LeaveCause, why: str, within: float, is_signaled: bool = False) -> None:
        first = self._request or {"cause": cause, "why": why, "within": within, "is_signaled": False}
        self._request = {**first, "is_signaled": first["is_signaled"] or is_signaled}
        self._due = min(self._due, time.monotonic() + within)
        self._on_change()

    def handle_signals(self) -> None:
        loop = asyncio.get_running_loop()
        own_warning = self._job_signal.number if self._job_signal else 0
        for number in {*WARNING_SIGNALS, *INTERRUPTS, signal.SIGTERM, own_warning} - {0}:
            loop.add_signal_handler(number, partial(self._on_signal, number))

    def _on_signal(self, number: int) -> None:
        """A job's --signal that also means "stop", such as SIGTERM, is a warning only near the time limit."""
        job_signal = self._job_signal
        time_left = self.ends - time.time() if self.ends else math.inf
        is_near_limit = job_signal is not None and time_left <= job_signal.seconds + WARNING_TOLERANCE
        is_own_warning = job_signal is not None and is_near_limit and number == job_signal.number
        if number == signal.SIGTERM and not is_own_warning:
            self._leave(LeaveCause.REQUESTED, "it received SIGTERM", KILL_WAIT, is_signaled=True)
        elif number in INTERRUPTS and not is_own_warning:
            self.is_interrupted = self._request is not None
            self._leave(LeaveCause.REQUESTED, "it was interrupted", self._patience)
        else:
            within = _less_margin(time_left) if is_near_limit else self._policy.save_within
            self._leave(LeaveCause.TIME_LIMIT, "its time limit or a preemption is near", within)

    def leave_without_script(self) -> None:
        self._leave(LeaveCause.LOST, "the node of its script has failed", self._patience)

    @property
    def _patience(self) -> float:
        """The seconds for a leave that nothing hurries."""
        return max(self._policy.save_within + self._extra_lead, LAST_SAVE_TIMEOUT)

    async def watch_requests(self, path: Path) -> None:
        """Waits for the file with which `slurm-ft leave` asks this job to leave."""
        while not await asyncio.to_thread(partial(_consume, path)):
            await asyncio.sleep(REQUEST_POLL_INTERVAL)
        self._leave(LeaveCause.REQUESTED, "the user has asked for that", self._patience)

    async def watch_time_limit(self, job_id: str, is_known: asyncio.Event) -> None:
        """Leaves in time, right after a query to Slurm, because the limit may have been extended or shortened."""
        while True:
            view = await asyncio.to_thread(SlurmClient().job, job_id)
            if isinstance(view, JobView) and isinstance(view.time_left, int):
                self.ends = time.time() + view.time_left
            is_known.set()
            if not isinstance(view, JobView):
                await asyncio.sleep(RETRY_INTERVAL)
            elif not isinstance(view.time_left, int) or not isinstance(view.time_limit, int):
                return
            elif view.time_left > self._lead(view.time_limit):
                await self._wait_for_lead(view.time_left, view.time_limit)
            else:
                self._leave(LeaveCause.TIME_LIMIT, "its time limit is near", self._time_to_leave(view.time_left))
                return

    async def _wait_for_lead(self, time_left: float, time_limit: float) -> None:
        """Returns when it is time to leave, or to ask Slurm again."""
        began = time.monotonic()
        while (waited := time.monotonic() - began) < LIMIT_POLL_INTERVAL:
            pause = time_left - waited - self._lead(time_limit)
            if pause <= 0:
                return
            await asyncio.sleep(min(pause, ESTIMATE_POLL_INTERVAL))

    async def watch_save_time(self) -> None:
        """Follows the controller's estimate of a checkpoint, because this job may be the last to hold the state."""
        while self._policy.extends_saves:
            needed = await asyncio.to_thread(read_number, self._paths.save_seconds) or 0.0
            self._extra_lead = max(0.0, needed - self._policy.save_within)
            await asyncio.sleep(ESTIMATE_POLL_INTERVAL)

    def _lead(self, time_limit: float) -> float:
        """Returns how many seconds before its time limit the job begins to leave. It trains for half of its time."""
        job_signal = self._job_signal
        lead: float = warning_seconds(self._policy)
        if job_signal is not None:
            lead = lead_seconds(self._policy, job_signal, is_fatal(job_signal, os.environ))
        return min(lead + self._extra_lead, time_limit / 2)

    def _time_to_leave(self, time_left: float) -> float:
        return _less_margin(min(time_left, warning_seconds(self._policy) + self._extra_lead))


def _less_margin(seconds: float) -> float:
    """Returns how many of a job's last seconds its replicas may use. It needs the rest to end them and to requeue."""
    return seconds - min(SLACK_SECONDS, seconds / 3)


def _consume(path: Path) -> bool:
    with contextlib.suppress(OSError):
        refreshed(path).unlink()
        return True
    return False
