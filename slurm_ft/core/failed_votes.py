"""Detects commit votes that fail repeatedly although no replica has failed, and names the likely remedy.

Votes count as failing after MIN_FAILURES failures over at least MIN_SECONDS, unless a fault was injected meanwhile.
RECOVERY_COMMITS consecutive commits end the incident.

A replica is restarted if an error of its own, such as a lack of GPU memory, has failed its votes for the hang timeout
without a commit in between. Errors of the communication are left to controller/detect/links.py.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from slurm_ft.core import holders, known_errors, notes
from slurm_ft.core.commits import Commits, from_event, from_record
from slurm_ft.core.events import Event, Kind, get_int, occurred_at
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import FINAL, RANKS_RUN, RunState, State
from slurm_ft.core.vote_errors import is_own, remedy, specificity

MIN_FAILURES = 3
MIN_SECONDS = 10.0
"""A replica's votes must fail this often and for this long. The death of a peer fails a few in quick succession."""
RECOVERY_COMMITS = 3
"""Consecutive commits that end a series of failures."""
FAILURES_TO_RESTART = 5
"""DiLoCo tries each sync step three times, so an error must recur in the next interval."""
SETTLED = RANKS_RUN | FINAL | {State.PARKED}


@dataclass
class _Series:
    first: float
    last: float
    failures: int = 0


@dataclass
class OwnError:
    """The latest error of a replica's own, and the times of the first and the latest since its last commit."""

    text: str
    rank: int | None
    first: float
    last: float
    failures: int = 0

    @property
    def kind(self) -> str:
        """The type of its exception."""
        return self.text.partition(":")[0]

    def has_lasted(self, policy: Policy) -> bool:
        """Returns whether it has recurred for the hang timeout, and for the outage timeout if waiting may cure it."""
        limit = policy.hang_after
        if known_errors.classify({"what": self.text}) in known_errors.TRANSIENT:
            limit = max(limit, policy.outage_timeout)
        return self.last - self.first >= limit


class FailedVotes:
    """Follows the votes in a run's events."""

    def __init__(self) -> None:
        self._series: dict[int, _Series] = {}  # of the replicas whose votes are failing
        self._commits: dict[int, int] = {}  # each replica's commits since its last failed vote
        self._error = ""  # the most specific one of the current series
        self._own_errors: dict[int, OwnError] = {}

    def observe(self, event: Event) -> None:
        if event.kind is Kind.COMMITS:
            for replicas, commits in from_record(event):
                self._on_votes(replicas, commits)
        elif event.kind is Kind.COMMIT and event.replica is not None:
            self._on_votes([event.replica], from_event(event))
        elif event.kind is Kind.TORCHFT_ERROR:
            error = str(event.data.get("error") or "")
            self._on_error(error)
            if event.replica is not None:
                self._on_own_error(event.replica, get_int(event.data, "rank"), error, occurred_at(event))
        elif event.kind in (Kind.RANKS_STARTED, Kind.STEP_ENDING, Kind.AGENT_RECONNECTED, Kind.INJECTED):
            # another incident explains the failures so far
            self._series = {}
            self._commits = {}
            self._error = ""
            self._own_errors = {}

    def _on_error(self, error: str) -> None:
        if error and specificity(error) >= specificity(self._error):
            self._error = error

    def _on_own_error(self, replica: int, rank: int | None, error: str, t: float) -> None:
        if is_own(error):
            known = self._own_errors.setdefault(replica, OwnError(error, rank, t, t))
            known.text = error
            known.rank = rank
            known.last = t

    def _on_votes(self, replicas: Sequence[int], commits: Commits) -> None:
        self._on_error(commits.error)
        for replica in replicas:
            if commits.committed:
                self._on_commits(replica, len(commits))
            else:
                self._on_failure(replica, commits)

    def _on_commits(self, replica: int, count: int) -> None:
        self._own_errors.pop(replica, None)
        self._commits[replica] = self._commits.get(replica, 0) + count
        if replica in self._series and self._commits[replica] >= RECOVERY_COMMITS:
            del self._series[replica]
            if not self._series:
                self._error = ""

    def _on_failure(self, replica: int, vote: Commits) -> None:
        self._commits[replica] = 0
        series = self._series.setdefault(replica, _Series(vote.began, vote.ended))
        series.last = vote.ended
        series.failures += 1
        self._on_own_error(replica, None, vote.error, vote.ended)
        if replica in self._own_errors:
            self._own_errors[replica].failures += 1

    def to_restart(self, state: RunState, policy: Policy) -> dict[int, OwnError]:
        """Returns the replicas whose own error keeps failing the votes. The last with the newest state goes last."""
        if not self._own_errors or not policy.hang_after:
            return {}
        is_recovering = any(replica.state not in SETTLED for replica in state.replicas)
        if state.stop or is_recovering:
            return {}
        running = state.running
        culprits = {
            number: error
            for number, error in self._own_errors.items()
            if number in running and error.failures >= FAILURES_TO_RESTART
        }
        if not any(error.has_lasted(policy) for error in culprits.values()):
            return {}
        if len(culprits) > 1:
            newest = max((state.replicas[number] for number in culprits), key=lambda replica: replica.sync_steps)
            if holders.is_needed_as_donor(newest, state, leaving=culprits):
                del culprits[newest.id]
        return culprits

    def check(self, state: RunState, reported: bool, now: float) -> notes.Note | None:
        """Returns the data of a NOTE event if votes have begun to fail, or have recovered since that was `reported`."""
        if reported:
            recovered = not self._series and max(self._commits.values(), default=0) >= RECOVERY_COMMITS
            return notes.votes_recovered("commit votes succeed again") if recovered else None
        failing = {
            replica: series
            for replica, series in self._series.items()
            if series.failures >= MIN_FAILURES and series.last - series.first >= MIN_SECONDS
        }
        if not failing or state.stop:
            return None
        if any(replica.unreachable or replica.state not in SETTLED for replica in state.replicas):
            return None  # a recovery explains the failures
        subject = f"replica {min(failing)}" if len(self._series) == 1 else f"{len(self._series)} replicas"
        cause = self._error or "no rank reports an error"
        text = f"commit votes of {subject} fail repeatedly ({cause}); {remedy(self._error)}"
        began = min(series.first for series in failing.values())
        return notes.votes_failing(text, now - began)
