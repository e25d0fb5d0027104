"""Notices that the worker loop of a Monarch job, or the rank that runs it, is frozen (monarch/rank.py)."""

from __future__ import annotations

from slurm_ft.core.spec import Policy
from slurm_ft.wire import rank_packets

MIN_CHECKS = 3
"""Time alone proves nothing: the agent may have been suspended along with the rank."""


class WorkerLoopWatch:
    """Times the signs of life of a worker loop, once the rank has reported one. `now` is monotonic time."""

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self._heard_at: float | None = None
        self._late_checks = 0

    def on_packet(self, packet: rank_packets.WorkerLoop, now: float) -> None:
        self._heard_at = now if packet["runs"] else None
        self._late_checks = 0

    def check(self, now: float) -> float | None:
        """Returns the seconds of silence once they prove a failure, and else None. Call it at each heartbeat."""
        if self._heard_at is None or self._policy.hang_after <= 0:
            return None
        silence = now - self._heard_at
        if silence > self._policy.agent_timeout:
            self._late_checks += 1
        return silence if self._late_checks == MIN_CHECKS else None
