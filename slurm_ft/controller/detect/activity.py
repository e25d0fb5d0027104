"""What the heartbeats show of a torchft replica: whether it advances, and whether it asks for a quorum."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

from slurm_ft.controller.detect.alerts import StallTimer
from slurm_ft.core import phases
from slurm_ft.core.state import Replica
from slurm_ft.core.step_times import WINDOW
from slurm_ft.wire.protocol import Heartbeat

SKEW = 3.0
"""Seconds by which replicas that have waited together may differ in asking for their next quorum."""
ORDINARY_PHASES = frozenset({phases.TRAIN, "imported", "joined", *phases.RESUMED})
"""Any other phase announces a pause."""


def is_training(replica: Replica) -> bool:
    return replica.is_donor and not replica.has_left


def is_in_ordinary_phase(replica: Replica) -> bool:
    return ORDINARY_PHASES.issuperset(replica.phases.values())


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


class Activities:
    """Keeps the activity of each running torchft replica. `by_replica` is a live view for the detectors."""

    def __init__(self) -> None:
        self._activities: dict[int, Activity] = {}
        self.by_replica: Mapping[int, Activity] = self._activities

    def on_heartbeat(self, replica: Replica, index: int, heartbeat: Heartbeat, count: int, now: float) -> None:
        """Records a heartbeat of the replica's current attempt. `count` grows with each sign of progress."""
        activity = self._activities.setdefault(replica.id, Activity(StallTimer(count, now)))
        activity.timer.advance(count, now)
        activity.heartbeats[index] = heartbeat
        all_ask = sum(each.get("asks", 0) for each in activity.heartbeats.values()) >= replica.ranks
        activity.asked_at = min(activity.asked_at, now) if all_ask else math.inf

    def excuse(self, replica: int, now: float) -> None:
        """Keeps the time until now from counting as a stall."""
        self._activities[replica].excused_at = now

    def forget(self, replica: int) -> None:
        self._activities.pop(replica, None)

    def reset(self) -> None:
        self._activities.clear()
