"""Adapts the Lighthouse's join timeout to the time between sync steps."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median

from slurm_ft.core.commits import from_record
from slurm_ft.core.events import Event, Kind, occurred_at
from slurm_ft.event_log import Follower
from slurm_ft.rank_command import expand_titan

INTERVAL_FACTOR = 3.0
"""The timeout in sync intervals. A restarted replica may request its quorum a whole interval early."""
SLOWDOWN_FACTOR = 10.0
"""The factor by which sudden load on a node may stretch a sync interval."""
DEFAULT_TIMEOUT = 60.0
"""torchft's default join timeout in seconds."""
MAX_SAMPLES, MIN_SAMPLES = 64, 8
"""How many sync intervals are kept, and how many an estimate needs. The first few may include startup time."""
RESTART_FACTOR = 1.5
"""The Lighthouse is restarted once the required timeout exceeds the current one by this factor."""


def trains_between(command: Sequence[str]) -> bool:
    """Returns whether the command is the built-in torchtitan trainer with several training steps per sync step."""
    command = expand_titan(command, "python")
    return "slurm_ft.train.titan" in command and not any("per-step" in argument for argument in command)


@dataclass
class JoinTimeout:
    """Estimates how long a quorum should wait for a live replica that has not joined yet.

    A replica that is left out loses its work since the last sync step, so the timeout must exceed the skew between
    replicas. A hung replica costs its peers the timeout once.

    The timeout is INTERVAL_FACTOR sync intervals, limited to between `minimum` and `maximum` seconds. If the run trains
    `between` sync steps (LocalSGD, DiLoCo), more work is at stake. The timeout then also covers SLOWDOWN_FACTOR
    intervals, up to DEFAULT_TIMEOUT, and starts at DEFAULT_TIMEOUT while the interval is unknown.
    """

    minimum: float
    maximum: float
    between: bool = False
    lowered: bool = False
    """The run is stopping below `min_replicas`, and the survivors need a smaller quorum to reach their checkpoint."""
    _synced_at: dict[int, float] = field(default_factory=dict)
    """The time of each replica's last sync step, or else of its first progress."""
    _intervals: deque[float] = field(default_factory=lambda: deque(maxlen=MAX_SAMPLES))
    _longest: float = 0.0
    """The longest time that a replica has trained since its last sync step."""

    def read(self, log: Follower) -> None:
        for event in log.stream():
            self.observe(event)

    def observe(self, event: Event) -> None:
        if event.kind in (Kind.QUORUM_LOWERED, Kind.RUN_STARTED, Kind.RUN_ENDED):
            self.lowered = event.kind is Kind.QUORUM_LOWERED
        if event.kind is Kind.RUN_STARTED:
            self._synced_at.clear()
        if event.kind is Kind.COMMITS:
            for replicas, commits in from_record(event):
                self._synced_at.update(dict.fromkeys(replicas, commits.ended))
                self._intervals.extend([commits.step_seconds] * min(len(commits) - 1, MIN_SAMPLES))
                self.between = self.between or commits.lost > 1
            self._longest = 0.0
        if event.replica is None:
            return
        if event.kind is Kind.RANKS_STARTED:
            self._synced_at.pop(event.replica, None)
        elif event.kind is Kind.COMMIT:
            if event.replica in self._synced_at:
                self._intervals.append(event.t - self._synced_at[event.replica])
            self._synced_at[event.replica] = event.t
            self._longest = 0.0
            known = len(self._intervals) >= MIN_SAMPLES
            self.between = self.between or (known and int(event.data.get("lost") or 0) > 1)
        elif event.kind is Kind.PROGRESS and event.data.get("step"):
            t = occurred_at(event)
            self._longest = max(self._longest, t - self._synced_at.setdefault(event.replica, t))

    @property
    def seconds(self) -> float:
        """The join timeout that the run currently needs."""
        usual = median(self._intervals) if len(self._intervals) >= MIN_SAMPLES else 0.0
        interval = max(usual, self._longest) if self.between else usual
        slowdown = min(DEFAULT_TIMEOUT, SLOWDOWN_FACTOR * usual if usual else DEFAULT_TIMEOUT) if self.between else 0.0
        return min(self.maximum, max(self.minimum, INTERVAL_FACTOR * interval, slowdown))

    def is_too_short(self, seconds: float) -> bool:
        """Returns whether a timeout of `seconds` is short enough to justify restarting the Lighthouse."""
        return self.seconds > RESTART_FACTOR * seconds
