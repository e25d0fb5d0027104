"""Adapts the Lighthouse's join timeout to the time between sync steps."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from slurm_ft.core import notes
from slurm_ft.core.commits import Commits, from_event, from_record
from slurm_ft.core.events import Event, Kind, occurred_at
from slurm_ft.core.spec import Lighthouse
from slurm_ft.node.rank_command import expand_titan
from slurm_ft.util.statistics import median_low

INTERVAL_FACTOR = 3.0
"""The timeout in sync intervals. A restarted replica may request its quorum a whole interval early."""
SLOWDOWN_FACTOR = 10.0
"""The factor by which sudden load on a node may stretch a sync interval."""
DEFAULT_TIMEOUT = 60.0
"""torchft's default join timeout in seconds."""
LEVELS = (Lighthouse.join_timeout_ms / 1000, DEFAULT_TIMEOUT, 240.0)
"""The timeouts between the minimum and the maximum. Each change restarts the Lighthouse, so they are far apart."""
MAX_SAMPLES = 32
MIN_SAMPLES = 5
"""How many sync intervals are kept, and how many make an estimate reliable. The first may include compilation."""
SLOW_START = 10.0
"""Without a reliable estimate, an interval of this many seconds raises the timeout to its maximum."""
RAISE_FACTOR = 2.0
LOWER_FACTOR = 4.0
"""The factors by which a timeout must be too short, or a provisional one too long, to restart the Lighthouse."""


def uses_sync_intervals(command: Sequence[str]) -> bool:
    """Returns whether the command is the built-in torchtitan trainer with several training steps per sync step."""
    command = expand_titan(command, "python")
    return "slurm_ft.train.titan" in command and not any("per-step" in argument for argument in command)


@dataclass
class JoinTimeout:
    """Estimates how long a quorum should wait for a live replica that has not joined yet.

    A replica that is left out loses its work since the last sync step, so the timeout must exceed the skew between
    replicas. A hung replica costs its peers the timeout once.

    The timeout is INTERVAL_FACTOR sync intervals, rounded up to `minimum`, one of LEVELS or `maximum`. If the run
    trains `between` sync steps (LocalSGD, DiLoCo), more work is at stake. The timeout then also covers SLOWDOWN_FACTOR
    intervals, up to DEFAULT_TIMEOUT, and starts at DEFAULT_TIMEOUT. Only very long intervals take it above `maximum`;
    ranks raise their quorum timeout for those too.
    """

    minimum: float
    maximum: float
    between: bool = False
    lowered: bool = False
    """`min_replicas` no longer applies: the survivors of a stopping run need a smaller quorum to reach their
    checkpoint, or the run was relaunched as one replica."""
    regroups: int = 0
    """How often the controller has asked for the timeout to begin anew."""
    _intervals: deque[float] = field(default_factory=lambda: deque(maxlen=MAX_SAMPLES))
    _newest: Commits | None = None
    """The run's newest commit."""
    _joined_at: dict[int, float] = field(default_factory=dict)
    """When each replica first created its Manager in this job."""
    _training_since: dict[int, float] = field(default_factory=dict)
    _longest: float = 0.0
    """The longest time that a replica has trained since its last sync step."""
    _first: float = 0.0
    """The time until this job's first commit. A restarted Lighthouse must still see why it was restarted."""
    _now: float = 0.0

    def on_log_read(self) -> None:
        self._now = time.time()

    def observe(self, event: Event) -> None:
        self._now = event.t
        self.regroups += notes.topic(event) is notes.Topic.REGROUP
        if event.kind in (Kind.QUORUM_LOWERED, Kind.RUN_STARTED, Kind.RUN_ENDED):
            became_one = bool(event.data.get("relaunched")) and len(event.data["replicas"]) == 1
            self.lowered = event.kind is Kind.QUORUM_LOWERED or became_one
        if event.kind in (Kind.RUN_STARTED, Kind.RUN_ENDED):
            self._newest = None
            self._joined_at = {}
            self._training_since = {}
            self._first = 0.0
        if event.kind is Kind.COMMITS:
            for replicas, commits in from_record(event):
                self._on_votes(replicas, commits)
        if event.replica is None:
            return
        if event.kind is Kind.RANKS_STARTED:
            self._training_since.pop(event.replica, None)
        elif event.kind is Kind.MEMBER:
            self._joined_at.setdefault(event.replica, event.t)
        elif event.kind is Kind.COMMIT:
            self._on_votes([event.replica], from_event(event))
        elif event.kind is Kind.PROGRESS and event.replica in self._training_since:
            self._longest = max(self._longest, occurred_at(event) - self._training_since[event.replica])

    def _on_votes(self, replicas: Sequence[int], commits: Commits) -> None:
        """Samples each sync step once, however many replicas report it, so that one stall cannot move the median."""
        self._training_since.update(dict.fromkeys(replicas, commits.ended))
        self._longest = 0.0
        before = self._newest
        is_known = before and commits.quorum_id == before.quorum_id and commits.last <= before.last
        if is_known or not commits.committed:
            return
        self._newest = commits
        if not before and len(self._joined_at) > 1:
            self._first = commits.began - max(self._joined_at.values())
        if before and commits.first == before.last + 1:
            self._intervals.append(max(0.0, commits.began - before.ended))
        self._intervals.extend([commits.step_seconds] * min(len(commits) - 1, MIN_SAMPLES))
        if self._is_reliable and commits.lost > 1:
            self.between = True

    @property
    def _is_reliable(self) -> bool:
        return len(self._intervals) >= MIN_SAMPLES

    @property
    def _interval(self) -> float:
        """The seconds between sync steps. Until that is reliable, the longest wait so far, including this one."""
        if self._is_reliable:
            return max(median_low(self._intervals), self._longest if self.between else 0.0)
        if len(self._joined_at) < 2:
            return max(self._intervals, default=0.0)
        began = self._newest.ended if self._newest else max(self._joined_at.values())
        return max([*self._intervals, self._first, self._now - began])

    @property
    def provisional(self) -> bool:
        """Whether the timeout is at its maximum because the run is slow, and it is not yet known how slow."""
        slow = RAISE_FACTOR * DEFAULT_TIMEOUT / INTERVAL_FACTOR if self.between else SLOW_START
        return not self._is_reliable and self._interval > slow

    @property
    def _required(self) -> float:
        if self.provisional:
            return max(self.maximum, INTERVAL_FACTOR * self._interval)
        floor = min(DEFAULT_TIMEOUT, self.maximum) if self.between else 0.0
        if not self._is_reliable:
            return floor
        return max(INTERVAL_FACTOR * self._interval, min(floor, SLOWDOWN_FACTOR * median_low(self._intervals)))

    @property
    def seconds(self) -> float:
        """The join timeout for a Lighthouse that starts now."""
        levels = (self.minimum, *(level for level in LEVELS if self.minimum < level < self.maximum), self.maximum)
        return next((level for level in levels if level >= self._required), self._required)

    def is_too_short(self, seconds: float) -> bool:
        """Returns whether a timeout of `seconds` is short enough to justify restarting the Lighthouse."""
        return self._required > RAISE_FACTOR * seconds

    def is_too_long(self, seconds: float) -> bool:
        """Returns whether a provisional timeout of `seconds` has turned out to be far longer than required."""
        return self._is_reliable and seconds > LOWER_FACTOR * self.seconds
