"""Warns the run before the job's time limit, early enough to save a checkpoint and requeue.

The head and the controller exchange two numbers through the run folder (controller/checkpoints/save_budget.py).

If the run needs longer to save than the job's --signal allows, the timer advances the warning by the difference. It
leaves at least half of the time for training. With `--save-within`, the warning is never advanced.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable
from functools import partial

from slurm_ft.core.spec import Policy
from slurm_ft.errors import TryAgain
from slurm_ft.run_folder import linked_files
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import read_number
from slurm_ft.util.io_thread import IOThread

SLURM_RETRY_INTERVAL = 30.0
"""Seconds between attempts to get the job's remaining time from Slurm."""
POLL_INTERVAL = 5.0
DUE_WITHIN = 1.0
"""`WarnIn` returns this many seconds for a warning that is due or overdue."""
WARNING_TOLERANCE = 90.0
"""Seconds by which Slurm's time limit warning may be early: up to 60, plus its 30 s polling interval."""
WarnIn = Callable[[], float | None]
"""Returns the seconds until the time limit warning is due, or None for never. Raises TryAgain if Slurm is
unreachable."""


class TimeLimitAlarm:
    """The head's own timer, since Slurm's warning signal may not reach the head.

    After the warning, the run can save for `save_within` plus `slack` seconds.
    """

    def __init__(self, paths: RunPaths, policy: Policy, warn_in: WarnIn, slack: float) -> None:
        self._paths = paths
        self._policy = policy
        self._warn_in = warn_in
        self._save_window = policy.save_within + slack
        self._files = IOThread("time limit")
        self._due_at = math.inf

    @property
    def is_near(self) -> bool:
        """Whether a signal that arrives now may be Slurm's warning."""
        return time.monotonic() > self._due_at - WARNING_TOLERANCE

    async def wait(self) -> bool:
        """Returns True when the warning is due, or False if there will be none.

        It rings only right after a query to Slurm, because an administrator may have extended the limit meanwhile.
        """
        started = time.monotonic()
        await self._publish_deadline("")  # that of an earlier job
        while (seconds := await self._query_slurm()) is not None:
            self._due_at = time.monotonic() + seconds
            await self._publish_deadline(str(time.time() + seconds + self._save_window))
            if await self._until_warning(started) <= DUE_WITHIN:
                return True
            while (left := await self._until_warning(started)) > 0:
                await asyncio.sleep(min(left, POLL_INTERVAL))
        return False

    async def _query_slurm(self) -> float | None:
        while True:
            try:
                return await asyncio.to_thread(self._warn_in)
            except TryAgain:
                await asyncio.sleep(SLURM_RETRY_INTERVAL)

    async def _until_warning(self, started: float) -> float:
        """Returns the seconds until the warning, which comes earlier if a checkpoint takes longer than planned."""
        needed = 0.0
        if self._policy.extends_saves:
            needed = await self._access(partial(read_number, self._paths.save_seconds)) or 0.0
        shortfall = max(0.0, needed - self._save_window)
        max_advance = (self._due_at - started) / 2  # the other half remains for training
        return self._due_at - min(shortfall, max_advance) - time.monotonic()

    async def _publish_deadline(self, text: str) -> None:
        await self._access(partial(linked_files.write, self._paths.save_deadline, text))

    async def _access(self, operation: Callable[[], float | None]) -> float | None:
        """Exchanges a number with the controller. A stalled run folder must not hold up the warning."""
        is_stalled = self._files.busy_for >= POLL_INTERVAL
        if is_stalled:
            return None
        with contextlib.suppress(OSError):  # including TimeoutError
            async with asyncio.timeout(POLL_INTERVAL):
                return await self._files.do(operation)
        return None
