"""Finds out whether a head cannot start because this node cannot reach slurmctld."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from pathlib import Path

from slurm_ft.errors import SlurmFTError
from slurm_ft.launch.base import Session
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.commands import SLURMCTLD_UNREACHABLE
from slurm_ft.util.files import read_log

RECOVERY_SECONDS = 120.0
"""For this long after an outage, slurmctld may respond but still refuse job steps."""


class SlurmOutage:
    """What this node has observed of slurmctld. Times are from time.monotonic().

    Attributes:
        ongoing: Whether the latest query went unanswered.
        checked_at: When the latest query ended.
        seen_at: When the latest unanswered query ended.
    """

    def __init__(self, paths: RunPaths) -> None:
        self._paths = paths
        self.ongoing = False
        self.checked_at = -math.inf
        self.seen_at = -math.inf

    @property
    def is_recent(self) -> bool:
        """Whether the outage goes on, or slurmctld may still be recovering from it."""
        return time.monotonic() - self.seen_at < RECOVERY_SECONDS

    async def check(self) -> None:
        """Queries slurmctld, which can take 30 s."""
        self.ongoing = await asyncio.to_thread(self._is_unreachable)
        self.checked_at = time.monotonic()
        if self.ongoing:
            self.seen_at = self.checked_at

    def _is_unreachable(self) -> bool:
        """Other errors, such as a missing or broken squeue, are no reason to wait: they would never end."""
        from slurm_ft.slurm.client import SlurmClient, Unreachable  # slow, and most agents never need it

        with contextlib.suppress(OSError, SlurmFTError):
            job = SlurmClient().job(Session.read(self._paths).allocation.slurm_id)
            if isinstance(job, Unreachable):
                return "timed out" in job.reason or SLURMCTLD_UNREACHABLE.search(job.reason) is not None
        return False


def srun_was_unanswered(log: Path, offset: int) -> bool:
    """Returns whether an srun that logs from `offset` on has failed to reach slurmctld.

    srun has the same wording for a slurmd that it cannot reach, but those lines do not begin with "Unable to".
    """
    lines = read_log(log, offset).splitlines()
    return any(line.startswith("srun: error: Unable to") and SLURMCTLD_UNREACHABLE.search(line) for line in lines)
