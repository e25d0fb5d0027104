"""slurmctld's limit on the requests (RPCs) of each user, which `SlurmctldParameters=rl_enable` turns on.

The limit is a token bucket that all jobs and shells of a user share. A command that exceeds it does not fail: it sleeps
for 1, 2, 3, ... seconds and tries again, without end.

A run paces its launches to SHARE of the refill rate. If the user's other jobs keep a launch waiting, the launch is
repeated and costs no restart.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Callable
from typing import NamedTuple

SRUN_RPCS = 2
SQUEUE_RPCS = 2
SCANCEL_RPCS = 5
"""The requests of one command about job steps, as sdiag counts them with Slurm 22.05 and 24.11."""
SHARE = 0.75
"""The part of the rate that job steps may use. The rest is for periodic queries and for the user's own commands."""
RESERVE = 12
"""The requests of a burst that are left for the queries at the start of a job."""


class RateLimit(NamedTuple):
    """The defaults are Slurm's."""

    burst: int = 30
    per_second: float = 2.0

    @property
    def usable_burst(self) -> int:
        return max(self.burst - RESERVE, SRUN_RPCS)

    def launch_seconds(self, job_steps: int) -> float:
        """Returns how long it takes to launch this many job steps within SHARE of the limit."""
        return max(0.0, job_steps * SRUN_RPCS - self.usable_burst) / (SHARE * self.per_second)


def parse(slurmctld_parameters: str) -> RateLimit | None:
    """Returns the limit that a value of SlurmctldParameters sets, if any."""
    text = slurmctld_parameters.lower()
    if "rl_enable" not in text:
        return None
    numbers = {name: int(value) for name, value in re.findall(r"\brl_(\w+)=0*([1-9][0-9]*)", text)}
    default = RateLimit()
    refill = numbers.get("refill_rate", default.per_second)
    return RateLimit(numbers.get("bucket_size", default.burst), refill / numbers.get("refill_period", 1))


class RpcBudget:
    """Tracks this process's share of the limit. Without a limit, there is always enough.

    Spending never waits, and may leave a debt: ending a job step is more urgent than launching one.
    """

    def __init__(self, limit: RateLimit | None = None, clock: Callable[[], float] | None = None) -> None:
        self._clock = clock or time.monotonic
        self._capacity = limit.usable_burst if limit else math.inf
        self._per_second = SHARE * limit.per_second if limit else 0.0
        self._tokens = self._capacity
        self._refilled_at = self._clock()

    def _refill(self) -> None:
        now = self._clock()
        self._tokens = min(self._capacity, self._tokens + (now - self._refilled_at) * self._per_second)
        self._refilled_at = now

    def spend(self, rpcs: int) -> None:
        self._refill()
        self._tokens -= rpcs

    def has(self, rpcs: int) -> bool:
        self._refill()
        return self._tokens >= rpcs

    def interval(self, rpcs: int) -> float:
        """Returns the seconds between commands with this many requests that can be kept up."""
        return rpcs / self._per_second if self._per_second else 0.0
