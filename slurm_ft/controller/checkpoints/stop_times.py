"""Computes the deadlines of a stop from the job's time limit and from a preemption. All are Unix times."""

from __future__ import annotations

import math
from dataclasses import dataclass

from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import RunState
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.launch.clusters import backend_of
from slurm_ft.slurm.views import Preemption

KILL_WAIT = 30.0
"""Slurm's default for the seconds between SIGTERM and SIGKILL."""


@dataclass(frozen=True)
class StopTimes:
    """The deadlines at one moment. One that does not apply is infinite.

    Attributes:
        limit: When the run must stop saving in order to requeue itself, if the head knows that.
    """

    spec: RunSpec
    state: RunState
    limit: float | None
    preemption: Preemption | None

    @property
    def is_urgent(self) -> bool:
        """Whether the run is stopping, and a time limit or a preemption will end its job."""
        has_deadline = self.preemption is not None or self.limit is not None
        return bool(self.state.stop) and has_deadline

    @property
    def requeue_by(self) -> float:
        """After this, the job may no longer be able to requeue itself.

        Slurm itself requeues a preempted job that takes too long.
        """
        must_requeue = self.state.stop_code == EXIT_TRY_AGAIN and self.preemption is None
        return self._limit_with_grace if must_requeue else math.inf

    @property
    def latest_extension(self) -> float:
        """No request may be extended beyond this."""
        if self.preemption is not None:
            return self.preemption.grace_ends or math.inf
        if self.limit is not None:
            return self.limit
        # After a warning of a time limit that the head does not know, more time could cost the run its requeue.
        is_signaled = self.state.stop_code == EXIT_TRY_AGAIN and not self.state.giving_up
        if is_signaled and backend_of(self.spec.cluster).has_time_limit:
            return -math.inf
        return math.inf

    def store_by(self, urgent_since: float | None) -> float:
        """Returns when the state must be in storage, given when the stop was first seen to be urgent."""
        if urgent_since is None or not self.is_urgent:
            return math.inf
        if self.preemption is None:
            return self._limit_with_grace
        grace_ends = self.preemption.grace_ends
        if grace_ends and grace_ends > urgent_since:
            return min(self._limit_with_grace, grace_ends)
        return min(self._limit_with_grace, urgent_since + KILL_WAIT)

    @property
    def _limit_with_grace(self) -> float:
        return math.inf if self.limit is None else self.limit + self.spec.policy.stop_grace
