"""What the heartbeats show of a torchft replica: whether it advances, and whether it asks for a quorum."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from slurm_ft.controller.detect.alerts import StallTimer
from slurm_ft.core.step_times import WINDOW
from slurm_ft.wire.protocol import Heartbeat

SKEW = 3.0
"""Seconds by which replicas that have waited together may differ in asking for their next quorum."""


@dataclass
class Activity:
    """That of one attempt. `asked_at` is infinite unless all its ranks ask for a quorum. Times are monotonic."""

    timer: StallTimer
    heartbeats: dict[int, Heartbeat] = field(default_factory=dict)  # the latest of each node
    excused_at: float = -math.inf
    asked_at: float = math.inf

    @property
    def stalled_since(self) -> float:
        return max(self.timer.step_times.moved_at, self.excused_at)

    @property
    def step_seconds(self) -> float:
        """The usual time between two signs of progress. It is infinite until that is known."""
        between_reports = min(heartbeat.get("report_seconds") or math.inf for heartbeat in self.heartbeats.values())
        gaps = self.timer.step_times.steps
        # Optimizer steps may be more frequent than reports.
        longest_gap = max(gaps) if len(gaps) == WINDOW else math.inf
        return min(between_reports, longest_gap)
