"""Shows the status of the run in the Slurm job's comment, for squeue and sacct."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable

from slurm_ft.controller.notify import LAST_WITHIN
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.state import RunState
from slurm_ft.errors import UsageError
from slurm_ft.io_thread import IOThread
from slurm_ft.launch.base import Allocation
from slurm_ft.slurm.client import SlurmClient, Unreachable

MARK = "slurm-ft: "
"""Begins a comment of ours."""
LOOK_EVERY = 1.0
COMMENT_EVERY = 60.0
ASK_EVERY = 3600.0
SLURM_WITHIN = 5.0


def summary(state: RunState, training: RunProgress) -> str:
    """The run in a few words, none of which is anybody else's."""
    how = "stopping" if state.stop else "running"
    how = how if state.ended is None else f"exit code {state.ended}"
    restarts = sum(len(replica.restarts) for replica in state.replicas)
    steps = [known.step or len(known.committed) for known in training.replicas.values()]
    return f"{MARK}{how}, {restarts} restart{'' if restarts == 1 else 's'}, step {max(steps, default=0)}"


class JobComment:
    """Keeps the summary in the job's comment, for who looks at squeue and sacct, unless the job has a comment of its
    own. `ends` is when the job reaches its time limit, as far as Slurm says that."""

    def __init__(self, allocation: Allocation | None, client: SlurmClient | None = None) -> None:
        self._job = "" if allocation is None else allocation.slurm_id
        self._client = client or SlurmClient(timeout=SLURM_WITHIN)
        self._allowed = True
        self._thread: IOThread | None = None
        self.ends: float | None = None

    async def run(self, state: Callable[[], RunState], words: Callable[[], str]) -> None:
        """Write it when something has happened to a replica, once a minute at most. Slurm is asked at the start, which
        also finds what an earlier session has left, and once an hour: a time limit may be put off."""
        if not self._job:
            return
        self._thread = IOThread("comment")
        told, at = _incidents(state()), -math.inf
        while True:
            now, new = time.monotonic(), _incidents(state())
            if now - at >= (COMMENT_EVERY if new != told else ASK_EVERY):
                await self._thread.do(lambda new=new != told: self._exchange(words(), new))  # type: ignore[misc]
                told, at = new, now
            await asyncio.sleep(LOOK_EVERY)

    async def end(self, words: str) -> None:
        """The last word, which stays in the accounting."""
        if self._thread is not None:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._thread.do(lambda: self._exchange(words, True)), LAST_WITHIN)

    def _exchange(self, words: str, new: bool) -> None:
        """Ask Slurm about the job, and write these words if there is something new or an old comment of ours."""
        try:
            answer = self._client.note(self._job)
            if isinstance(answer, Unreachable):
                return
            self.ends = time.time() + answer.time_left if isinstance(answer.time_left, int) else None
            ours = answer.comment.startswith(MARK)
            if self._allowed and (ours or (new and not answer.comment)):
                self._client.comment(self._job, words)
        except UsageError:  # the site does not want it
            self._allowed = False


def _incidents(state: RunState) -> tuple[str, int]:
    """Changes with each repair, and when the run is stopped."""
    return state.stop, sum(len(replica.restarts) for replica in state.replicas)
