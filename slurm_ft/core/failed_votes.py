"""Detects commit votes that fail repeatedly although no replica has failed, and names the likely remedy."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from slurm_ft.core.commits import Commits, from_event, from_record
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.state import FINAL, RANKS_RUN, RunState, State

MIN_FAILURES, MIN_SECONDS = 3, 10.0
"""A replica's votes must fail this often and for this long. The death of a peer fails a few in quick succession."""
RECOVERY_COMMITS = 3
"""Consecutive commits that end a series of failures."""
SETTLED = RANKS_RUN | FINAL | {State.PARKED}
ABORTED = "process_group_abort"
"""What torchft logs after any error."""
TIMEOUT = re.compile(r"timeout|timed out|no progress|stalled", re.IGNORECASE)
TRANSFER = re.compile(r"transfer|checkpoint|donor|PeerGone", re.IGNORECASE)
REFUSED = re.compile(r"non-finite|has a newer state")
CONNECT = re.compile(r"connect(?!ion (closed|reset))|unreachable|no route", re.IGNORECASE)


def specificity(error: str) -> int:
    """Ranks errors as causes. After one rank's timeout or refusal, others report an abort or a closed connection."""
    if error in ("", ABORTED):
        return 0
    return 1 + bool(TIMEOUT.search(error) or REFUSED.search(error)) + 2 * bool(TRANSFER.search(error))


def remedy(error: str) -> str:
    """Returns advice for votes that fail with this error text, which comes from torch, torchft or the transport."""
    if not error:
        return "check that the program's min_replica_size is not above --min-replicas"
    if "non-finite" in error:
        return "`slurm-ft report` names the nodes; if it names all, check the data and the learning rate"
    if "has a newer state" in error:
        return "this protects that state until its replica rejoins, fails or finishes"
    if CONNECT.search(error):
        return "check the network between the replicas, or select another with --state-interface"
    if TRANSFER.search(error):
        return "if transfers stall, raise --timeout transfer=DURATION"
    if TIMEOUT.search(error) or error == ABORTED:
        return "if a replica is slow, raise --timeout collective=DURATION"
    return "see the first error in `slurm-ft logs`"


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
            self._series, self._commits, self._error = {}, {}, ""  # another incident explains the failures so far

    def _on_error(self, error: str) -> None:
        if error and specificity(error) >= specificity(self._error):
            self._error = error

    def _on_votes(self, replicas: Sequence[int], commits: Commits) -> None:
        self._on_error(commits.error)
        for replica in replicas:
            self._commits[replica] = self._commits.get(replica, 0) + len(commits) if commits.committed else 0
            if not commits.committed:
                series = self._series.setdefault(replica, _Series(commits.began, commits.ended))
                series.last, series.failures = commits.ended, series.failures + 1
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
