"""What links.py remembers of failed quorums: how many have failed in a row, who has not noticed, and who may go on.

Arguments named `now` are from time.monotonic().
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from slurm_ft.core.link_blame import has_committed
from slurm_ft.core.state import RunState

MAX_REMEMBERED_QUORUMS = 64

Attempts = frozenset[tuple[int, int]]
"""The members of a quorum, as (replica, attempt)."""


def are_present(attempts: Attempts, state: RunState) -> bool:
    """Returns whether all these attempts still run and can be reached."""
    all_run = attempts <= state.running.items()
    return all_run and not any(state.replicas[number].unreachable for number, _ in attempts)


@dataclass
class Series:
    """Failed sync steps among the same members, the first of which was `step`."""

    step: int
    since: float
    failures: int = 0


class FailureCounts:
    """The current series of failures of each set of members."""

    def __init__(self) -> None:
        self._series: dict[Attempts, Series] = {}

    def count(self, attempts: Attempts, step: int, state: RunState, now: float) -> Series:
        """Adds a failed sync step to the series of these members. `state` must include all their commits."""
        self._series = {key: series for key, series in self._series.items() if are_present(key, state)}
        series = self._series.setdefault(attempts, Series(step, now))
        all_committed = all(has_committed(state.replicas[number], series.step) for number, _ in attempts)
        if all_committed and step != series.step:
            series = self._series[attempts] = Series(step, now)
        # Replicas that time out one after the other may never meet twice in the same quorum.
        series.failures = 1 + max(other.failures for other in self._series.values() if other.step == series.step)
        return series

    def forget(self, attempts: Attempts) -> None:
        self._series.pop(attempts, None)


@dataclass
class UnawareMembers:
    """The members that have not reported the failure of a quorum. `attempts` has the attempt of each."""

    quorum_id: int
    step: int
    attempts: dict[int, int]
    abort_at: float

    def on_report(self, replica: int, quorum_id: int) -> None:
        if quorum_id >= self.quorum_id:
            self.attempts.pop(replica, None)

    def blocked(self, state: RunState) -> set[int]:
        """Returns those that still run, and have not committed the sync step."""
        still_running = self.attempts.items() & state.running.items()
        return {number for number, _ in still_running if not has_committed(state.replicas[number], self.step)}


@dataclass(frozen=True)
class Release:
    """When the members of a quorum continue. `link_failed` makes the try free, so that DiLoCo keeps its work."""

    at: float = -math.inf
    link_failed: bool = False


class Releases:
    """The releases of the latest quorums, whose members repeat their reports."""

    def __init__(self) -> None:
        self._by_quorum: dict[int, Release] = {}

    def get(self, quorum_id: int) -> Release | None:
        return self._by_quorum.get(quorum_id)

    def add(self, quorum_id: int, release: Release) -> None:
        self._by_quorum[quorum_id] = release
        if len(self._by_quorum) > MAX_REMEMBERED_QUORUMS:
            oldest = next(iter(self._by_quorum))
            del self._by_quorum[oldest]
