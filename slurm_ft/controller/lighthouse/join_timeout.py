"""Adapts the Lighthouse's join timeout to the time between sync steps."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, field

from slurm_ft.core import notes
from slurm_ft.core.commits import Commits, from_event, from_record
from slurm_ft.core.events import Event, Kind, occurred_at
from slurm_ft.core.spec import Lighthouse
from slurm_ft.core.step_times import StepTimes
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
MIN_SAMPLES = 5
"""How many sync intervals make an estimate reliable. The first may include compilation."""
SLOW_START = 10.0
"""Without a reliable estimate, an interval of this many seconds raises the timeout to its maximum."""
RAISE_FACTOR = 2.0
LOWER_FACTOR = 4.0
"""The factors by which a timeout must be too short, or a provisional one too long, to restart the Lighthouse."""
JOB_BOUNDARIES = (Kind.RUN_STARTED, Kind.RUN_ENDED)
DEPARTURES = (Kind.RANKS_STARTED, Kind.RANK_FAILED, Kind.SURVIVORS_TOLD, Kind.STEP_ENDING, Kind.STEP_EXITED)
"""After these events, a replica computes nothing for its peers until its next commit."""


def uses_sync_intervals(command: Sequence[str]) -> bool:
    """Returns whether the command is the built-in torchtitan trainer with several training steps per sync step."""
    command = expand_titan(command, "python")
    return "slurm_ft.train.titan" in command and not any("per-step" in argument for argument in command)


@dataclass
class _Job:
    """What is known only of the current job. Times are those of the event log.

    Attributes:
        newest: Its newest commit.
        joined_at: When each replica first created its Manager.
        training_since: When each replica's attempt last voted.
        members: The replicas that have committed, and have not departed since.
        first_commit_seconds: The time until its first commit. A restarted Lighthouse must see why it was restarted.
    """

    newest: Commits | None = None
    joined_at: dict[int, float] = field(default_factory=dict)
    training_since: dict[int, float] = field(default_factory=dict)
    members: set[int] = field(default_factory=set)
    first_commit_seconds: float = 0.0


class _SyncPace:
    """Measures the time between sync steps from the event log.

    Attributes:
        trains_between: Whether a sync step covers several training steps.
        has_constant_batch: Whether a step takes longer when fewer replicas share it.
        now: The time up to which the log has been read.
    """

    def __init__(self, trains_between: bool) -> None:
        self.trains_between = trains_between
        self.has_constant_batch = False
        self.now = 0.0
        self._job = _Job()
        self._times = StepTimes(0.0)
        self._longest_training = 0.0  # of any replica since its last sync step

    def observe(self, event: Event) -> None:
        self.now = event.t
        if event.kind in JOB_BOUNDARIES:
            self._job = _Job()
        elif event.kind is Kind.COMMITS:
            for replicas, commits in from_record(event):
                self._on_votes(replicas, commits)
        elif event.replica is not None:
            self._observe_replica(event.replica, event)

    def _observe_replica(self, replica: int, event: Event) -> None:
        job = self._job
        if event.kind in DEPARTURES:
            job.members.discard(replica)
        if event.kind is Kind.RANKS_STARTED:
            job.training_since.pop(replica, None)
        elif event.kind is Kind.MEMBER:
            job.joined_at.setdefault(replica, event.t)
        elif event.kind is Kind.DATA_MODE:
            self.has_constant_batch = event.data.get("exact") is True
        elif event.kind is Kind.COMMIT:
            self._on_votes([replica], from_event(event))
        elif event.kind is Kind.PROGRESS and replica in job.training_since:
            trained = occurred_at(event) - job.training_since[replica]
            self._longest_training = max(self._longest_training, trained)

    def _on_votes(self, replicas: Sequence[int], commits: Commits) -> None:
        """Samples each sync step once, however many replicas report it, so that one stall cannot move the median."""
        job = self._job
        job.training_since.update(dict.fromkeys(replicas, commits.ended))
        self._longest_training = 0.0
        if commits.committed:
            job.members.update(replicas)
        before = job.newest
        is_known = before is not None and commits.quorum_id == before.quorum_id and commits.last <= before.last
        if is_known or not commits.committed:
            return
        job.newest = commits
        if before is None:
            if len(job.joined_at) > 1:
                job.first_commit_seconds = commits.began - max(job.joined_at.values())
        elif commits.first == before.last + 1:
            self._times.add([max(0.0, commits.began - before.ended)], len(job.members))
        self._times.add([commits.step_seconds] * min(len(commits) - 1, MIN_SAMPLES), len(job.members))
        if self.is_reliable and commits.lost > 1:
            self.trains_between = True

    @property
    def _samples(self) -> list[float]:
        """The recent intervals, as they would be with the replicas that train now."""
        return self._times.expected(len(self._job.members) if self.has_constant_batch else 0)

    @property
    def is_reliable(self) -> bool:
        return len(self._times.steps) >= MIN_SAMPLES

    @property
    def median(self) -> float:
        return median_low(self._samples)

    @property
    def interval(self) -> float:
        """The seconds between sync steps. Until that is reliable, the longest wait so far, including this one."""
        if self.is_reliable:
            return max(self.median, self._longest_training if self.trains_between else 0.0)
        job = self._job
        if len(job.joined_at) < 2:
            return max(self._samples, default=0.0)
        began = job.newest.ended if job.newest else max(job.joined_at.values())
        return max([*self._samples, job.first_commit_seconds, self.now - began])


class JoinTimeout:
    """Estimates how long a quorum should wait for a live replica that has not joined yet.

    A replica that is left out loses its work since the last sync step, so the timeout must exceed the skew between
    replicas. A hung replica costs its peers the timeout once.

    The timeout is INTERVAL_FACTOR sync intervals, rounded up to `minimum`, one of LEVELS or `maximum`. If the run
    trains `between` sync steps (LocalSGD, DiLoCo), more work is at stake. The timeout then also covers SLOWDOWN_FACTOR
    intervals, up to DEFAULT_TIMEOUT, and starts at DEFAULT_TIMEOUT. Only very long intervals take it above `maximum`;
    ranks raise their quorum timeout for those too.
    """

    def __init__(self, minimum: float, maximum: float, between: bool = False) -> None:
        self.minimum = minimum
        self.maximum = maximum
        self.lowered = False
        """`min_replicas` no longer applies: the survivors of a stopping run need a smaller quorum to reach their
        checkpoint, or the run was relaunched as one replica."""
        self.regroups = 0
        """How often the controller has asked for the timeout to begin anew."""
        self._pace = _SyncPace(between)

    def on_log_read(self) -> None:
        self._pace.now = time.time()

    def observe(self, event: Event) -> None:
        if notes.topic(event) is notes.Topic.REGROUP:
            self.regroups += 1
        if event.kind is Kind.QUORUM_LOWERED:
            self.lowered = True
        elif event.kind in JOB_BOUNDARIES:
            self.lowered = bool(event.data.get("relaunched")) and len(event.data["replicas"]) == 1
        self._pace.observe(event)

    @property
    def provisional(self) -> bool:
        """Whether the timeout is at its maximum because the run is slow, and it is not yet known how slow."""
        slow = RAISE_FACTOR * DEFAULT_TIMEOUT / INTERVAL_FACTOR if self._pace.trains_between else SLOW_START
        return not self._pace.is_reliable and self._pace.interval > slow

    @property
    def follows_members(self) -> bool:
        """Whether the timeout grows when replicas leave, and so may be too long when they have returned."""
        return self._pace.has_constant_batch

    @property
    def _required(self) -> float:
        if self.provisional:
            return max(self.maximum, INTERVAL_FACTOR * self._pace.interval)
        floor = min(DEFAULT_TIMEOUT, self.maximum) if self._pace.trains_between else 0.0
        if not self._pace.is_reliable:
            return floor
        return max(INTERVAL_FACTOR * self._pace.interval, min(floor, SLOWDOWN_FACTOR * self._pace.median))

    @property
    def seconds(self) -> float:
        """The join timeout for a Lighthouse that starts now."""
        levels = (self.minimum, *(level for level in LEVELS if self.minimum < level < self.maximum), self.maximum)
        required = self._required
        for level in levels:
            if level >= required:
                return level
        return required

    def is_too_short(self, seconds: float) -> bool:
        """Returns whether a timeout of `seconds` is short enough to justify restarting the Lighthouse."""
        return self._required > RAISE_FACTOR * seconds

    def is_too_long(self, seconds: float) -> bool:
        """Returns whether a timeout of `seconds` has turned out to be far longer than required."""
        return self._pace.is_reliable and seconds > LOWER_FACTOR * self.seconds
