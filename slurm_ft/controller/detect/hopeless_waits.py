"""Fails the replicas that ask for a quorum, although too few remain after the end of the training.

core/run_end.py spares a replica with the final weights. But with uneven data, it may want another step.
"""

from __future__ import annotations

import math

from slurm_ft.controller.detect.activity import Activities, is_in_ordinary_phase, is_training
from slurm_ft.controller.loop import Supervisor
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy


class HopelessWaits:
    """Ends such waits after `finish_grace`. Arguments named `now` are from time.monotonic()."""

    def __init__(self, policy: Policy, supervisor: Supervisor, activities: Activities) -> None:
        self._supervisor = supervisor
        self._activities = activities
        self._min_replicas = policy.min_replicas
        self._finish_grace = policy.finish_grace
        self._too_few_since = math.inf

    def check(self, asking: list[int], now: float) -> None:
        """Judges the replicas that are `asking` for a quorum. Call it only after the end of the training."""
        state = self._supervisor.state
        members = sum(not state.replicas[number].has_left for number in state.running)
        if members >= state.required_replicas(self._min_replicas):
            return
        # An earlier wait says nothing, and the heartbeat that reports its end may not have arrived yet.
        self._too_few_since = min(self._too_few_since, now)
        for number in asking:
            replica = state.replicas[number]
            trains = is_training(replica) and is_in_ordinary_phase(replica)
            waited = now - max(self._activities.by_replica[number].asked_at, self._too_few_since)
            if trains and waited >= self._finish_grace:
                minimum = state.describe_minimum(self._min_replicas)
                what = f"it wants another sync step, but its peers have finished and {minimum}"
                self._supervisor.record(Kind.RANK_FAILED, number, attempt=replica.attempt, rank=None, what=what)
