"""Detects commit votes that fail repeatedly although no replica has failed, and names the likely remedy."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from slurm_ft.core.commits import Commits, from_event, from_record
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.state import FINAL, RANKS_RUN, RunState, State
from slurm_ft.core.vote_errors import remedy, specificity

MIN_FAILURES = 3
MIN_SECONDS = 10.0
"""A replica's votes must fail this often and for this long. The death of a peer fails a few in quick succession."""
RECOVERY_COMMITS = 3
"""Consecutive commits that end a series of failures."""
SETTLED = RANKS_RUN | FINAL | {State.PARKED}


@dataclass
class _Series:
    first: float
    last: float
    failures: int = 0


class FailedVotes:
    """Follows the votes in a run's events."""

    def __init__(self) -> None:
        self._series: dict[int, _Series] = {}
        self._commits: dict[int, int] = {}
        self._error = ""

    def observe(self, event: Event) -> None:
        if event.kind is Kind.COMMITS:
            for replicas, commits in from_record(event):
                self._on_votes(replicas, commits)
        elif event.kind is Kind.COMMIT and event.replica is not None:
            self._on_votes([event.replica], from_event(event))
        elif event.kind is Kind.TORCHFT_ERROR:
            self._on_error(str(event.data.get("error") or ""))
        elif event.kind in (Kind.RANKS_STARTED, Kind.STEP_ENDING, Kind.AGENT_RECONNECTED):
            # another incident explains the failures so far
            self._series = {}
            self._commits = {}
            self._error = ""

    def _on_error(self, error: str) -> None:
        if error and specificity(error) >= specificity(self._error):
            self._error = error

    def _on_votes(self, replicas: Sequence[int], commits: Commits) -> None:
        self._on_error(commits.error)
        for replica in replicas:
            self._commits[replica] = self._commits.get(replica, 0) + len(commits) if commits.committed else 0
            if not commits.committed:
                series = self._series.setdefault(replica, _Series(commits.began, commits.ended))
                series.last = commits.ended
                series.failures = series.failures + 1
            elif self._commits[replica] >= RECOVERY_COMMITS and replica in self._series:
                del self._series[replica]
                self._error = self._error if self._series else ""

    def check(self, state: RunState, reported: bool, now: float) -> dict[str, Any] | None:
        """Returns the data of a NOTE event if votes have begun to fail, or have recovered since that was `reported`."""
        if reported:
            recovered = not self._series and max(self._commits.values(), default=0) >= RECOVERY_COMMITS
            return {"text": "commit votes succeed again", "failed_votes": False} if recovered else None
        failing = {
            replica: series
            for replica, series in self._series.items()
            if series.failures >= MIN_FAILURES and series.last - series.first >= MIN_SECONDS
        }
        if not failing or state.stop or any(r.unreachable or r.state not in SETTLED for r in state.replicas):
            return None
        subject = f"replica {min(failing)}" if len(self._series) == 1 else f"{len(self._series)} replicas"
        cause = self._error or "no rank reports an error"
        return {
            "text": f"commit votes of {subject} fail repeatedly ({cause}); {remedy(self._error)}",
            "failed_votes": True,
            "age": now - min(series.first for series in failing.values()),
        }
