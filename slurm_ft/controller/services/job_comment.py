"""Shows the status of the run in the Slurm job's comment, for squeue and sacct."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable
from functools import partial

from slurm_ft.controller.services.notify import FINAL_TIMEOUT
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.state import RunState
from slurm_ft.errors import UsageError
from slurm_ft.launch.base import JobAllocation
from slurm_ft.slurm.client import SlurmClient, Unreachable
from slurm_ft.util.io_thread import IOThread

PREFIX = "slurm-ft: "
"""Identifies a comment that slurm-ft wrote."""
POLL_INTERVAL = 1.0
UPDATE_INTERVAL = 60.0
REFRESH_INTERVAL = 3600.0
SLURM_TIMEOUT = 5.0


def summary(state: RunState, training: RunProgress) -> str:
    """Returns a one-line status. It contains no text from the user or the program."""
    if state.ended is not None:
        status = f"exit code {state.ended}"
    elif state.stop:
        status = "stopping"
    else:
        status = "running"
    restarts = sum(len(replica.restarts) for replica in state.replicas)
    steps = [progress.step or len(progress.committed) for progress in training.replicas.values()]
    return f"{PREFIX}{status}, {restarts} restart{'' if restarts == 1 else 's'}, step {max(steps, default=0)}"


class JobComment:
    """Keeps the summary in the job's comment, unless the user has set a comment.

    `ends` is the Unix time of the job's time limit, if Slurm reports one.
    """

    def __init__(self, allocation: JobAllocation | None, client: SlurmClient | None = None) -> None:
        self._job = "" if allocation is None else allocation.slurm_id
        self._client = client or SlurmClient(timeout=SLURM_TIMEOUT)
        self._allowed = True
        self._thread: IOThread | None = None
        self.ends: float | None = None

    async def run(self, state: Callable[[], RunState], text: Callable[[], str]) -> None:
        """Updates the comment after an incident, at most once a minute.

        Also queries Slurm at startup, to replace an earlier session's comment, and hourly, because the time limit may
        be extended.
        """
        if not self._job:
            return
        self._thread = IOThread("comment")
        reported = _incidents(state())
        updated_at = -math.inf
        while True:
            now = time.monotonic()
            incidents = _incidents(state())
            has_news = incidents != reported
            if now - updated_at >= (UPDATE_INTERVAL if has_news else REFRESH_INTERVAL):
                await self._thread.do(partial(self._update, text(), has_news))
                reported = incidents
                updated_at = now
            await asyncio.sleep(POLL_INTERVAL)

    async def end(self, text: str) -> None:
        """Writes the final comment, which stays in Slurm's accounting."""
        if self._thread is not None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FINAL_TIMEOUT):
                    await self._thread.do(lambda: self._update(text, True))

    def _update(self, text: str, new: bool) -> None:
        """Refreshes `ends`. Writes `text` over an earlier summary or, if there is a `new` incident, into an empty
        comment. Runs in the comment's own thread, because Slurm may be slow to respond."""
        try:
            response = self._client.note(self._job)
            if isinstance(response, Unreachable):
                return
            self.ends = time.time() + response.time_left if isinstance(response.time_left, int) else None
            ours = response.comment.startswith(PREFIX)
            if self._allowed and (ours or (new and not response.comment)):
                self._client.comment(self._job, text)
        except UsageError:  # the site forbids updating the comment
            self._allowed = False


def _incidents(state: RunState) -> tuple[str, int]:
    """Returns a value that changes with each restart, and when the run begins to stop."""
    return state.stop, sum(len(replica.restarts) for replica in state.replicas)
