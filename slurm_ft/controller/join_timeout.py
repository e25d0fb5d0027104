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

FACTOR = 3.0
"""How many of its own intervals a run waits: a replica that was started again may have asked one interval before."""
SUDDEN = 10.0
"""How many times as long an interval may take when others begin to use the machine."""
BETWEEN = 60.0
"""Seconds; torchft's own default."""
REMEMBERED, ENOUGH = 64, 8
"""Intervals of all replicas that are remembered, and those that it takes to judge by: the first may hold a start-up."""
GROWN = 1.5
"""By how much a time-out must be too short before another one is worth a new Lighthouse."""


def trains_between(command: Sequence[str]) -> bool:
    """Is this our titan, which trains on between two synchronisations unless it is told not to?"""
    command = expand_titan(command, "python")
    return "slurm_ft.train.titan" in command and not any("per-step" in word for word in command)


@dataclass
class JoinTimeout:
    """How long a quorum waits for a replica that lives and has not asked for it yet, by the run's pace.

    Whoever is left out loses what it has trained since the last synchronisation, so this must be longer than replicas
    differ. One that hangs costs its peers this time once. A run that asks at every step has the time-out that is set,
    or FACTOR times its steps. Where a run trains on `between` two synchronisations (LocalSGD, DiLoCo) a whole interval
    is at stake, and load may come in the middle of it: there it is SUDDEN times the interval, up to BETWEEN, and
    BETWEEN as long as the interval is not known. `least` and `most` are in seconds.
    """

    least: float
    most: float
    between: bool = False
    lowered: bool = False
    """The run is stopping below `min_replicas`, and the survivors need a quorum to reach their save."""
    _asked: dict[int, float] = field(default_factory=dict)
    """When each replica has synchronised last, or made its first progress."""
    _intervals: deque[float] = field(default_factory=lambda: deque(maxlen=REMEMBERED))
    _longest: float = 0.0
    """For how long a replica has trained on since then."""

    def read(self, log: Follower) -> None:
        for event in log.stream():
            self.observe(event)

    def observe(self, event: Event) -> None:
        if event.kind in (Kind.QUORUM_LOWERED, Kind.RUN_STARTED, Kind.RUN_ENDED):
            self.lowered = event.kind is Kind.QUORUM_LOWERED
        if event.kind is Kind.RUN_STARTED:
            self._asked.clear()
        if event.kind is Kind.COMMITS:
            for replicas, told in from_record(event):
                self._asked.update(dict.fromkeys(replicas, told.ended))
                self._intervals.extend([told.step_seconds] * min(len(told) - 1, ENOUGH))
                self.between = self.between or told.lost > 1
            self._longest = 0.0
        if event.replica is None:
            return
        if event.kind is Kind.RANKS_STARTED:
            self._asked.pop(event.replica, None)
        elif event.kind is Kind.COMMIT:
            if event.replica in self._asked:
                self._intervals.append(event.t - self._asked[event.replica])
            self._asked[event.replica] = event.t
            self._longest = 0.0
            known = len(self._intervals) >= ENOUGH
            self.between = self.between or (known and int(event.data.get("lost") or 0) > 1)
        elif event.kind is Kind.PROGRESS and event.data.get("step"):
            t = occurred_at(event)
            self._longest = max(self._longest, t - self._asked.setdefault(event.replica, t))

    @property
    def seconds(self) -> float:
        """Seconds for which a quorum should wait now."""
        usual = median(self._intervals) if len(self._intervals) >= ENOUGH else 0.0
        pace = max(usual, self._longest) if self.between else usual
        sudden = min(BETWEEN, SUDDEN * usual if usual else BETWEEN) if self.between else 0.0
        return min(self.most, max(self.least, FACTOR * pace, sudden))

    def is_too_short(self, seconds: float) -> bool:
        """Is this time-out so much too short that another one is worth a new Lighthouse?"""
        return self.seconds > GROWN * seconds
