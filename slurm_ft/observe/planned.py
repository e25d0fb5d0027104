"""Tells the planned restarts of a job from its failures: stops, time limits, preemptions and moves."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from slurm_ft.errors import EXIT_DONE
from slurm_ft.observe.incidents import Incident, Vote
from slurm_ft.observe.sessions import Attempt, SessionLedger


class Window(NamedTuple):
    """A measured part of a session, as Unix times."""

    start: float
    end: float


class PlannedRestarts:
    """What no failure has caused in one job. `previous` is the job before it, and `incidents` are those of the run."""

    def __init__(self, session: SessionLedger, previous: SessionLedger | None, incidents: Iterable[Incident]) -> None:
        self._session = session
        self._starts_as_planned = previous is not None and (previous.stopped is not None or previous.code == EXIT_DONE)
        self._failures: dict[int, list[Incident]] = defaultdict(list)  # by replica
        for incident in incidents:
            if incident.failure is not None and session.started <= incident.failed <= session.last:
                self._failures[incident.replica].append(incident)
        self._votes_of_stopped = {
            vote for attempt in session.running.values() if self._is_stopped(attempt) for vote in attempt.votes
        }

    def has_ended(self, attempt: Attempt) -> bool:
        """Returns whether a stop or a move has ended the attempt."""
        return self._is_stopped(attempt) or (attempt.has_left_for_move and not self._has_failed(attempt))

    def has_discarded(self, vote: Vote) -> bool:
        """Returns whether the job's stop is the reason if the model lacks work of this vote."""
        if vote.commits.committed:  # the ranks have kept it to the end, so the checkpoint lacked it
            return vote in self._votes_of_stopped
        return self._session.stopped is not None and vote.commits.ended >= self._session.stopped

    def downtime(self, window: Window, uptimes: Mapping[tuple[int, int], Window]) -> float:
        """Returns the replica-seconds from the job's start, a move or the stop until the replica trains or fails.

        `uptimes` has the time that the segments of each attempt cover, by replica and attempt.
        """
        down_since: dict[int, float] = {}  # by replica, while it is down as planned
        if self._starts_as_planned:
            down_since = dict.fromkeys(range(self._session.replicas), window.start)
        seconds = 0.0
        for key, uptime in sorted(uptimes.items()):
            attempt = self._session.attempts[key]
            since = down_since.pop(attempt.replica, None)
            if since is not None:
                seconds += self._until_failure(attempt.replica, since, min(uptime.start, window.end))
            if self.has_ended(attempt) and not attempt.succeeded:
                down_since[attempt.replica] = max(uptime.end, window.start)
        return seconds + sum(self._until_failure(replica, since, window.end) for replica, since in down_since.items())

    def _until_failure(self, replica: int, start: float, end: float) -> float:
        """Returns the seconds from `start` to `end`, or to the replica's first failure between them."""
        times = (incident.failed for incident in self._failures[replica] if incident.failed >= start)
        return max(0.0, min(end, min(times, default=math.inf)) - start)

    def _is_stopped(self, attempt: Attempt) -> bool:
        is_latest = attempt is self._session.running[attempt.replica]
        return self._session.stopped is not None and is_latest and not self._has_failed(attempt)

    def _has_failed(self, attempt: Attempt) -> bool:
        return any(incident.attempt == attempt.number for incident in self._failures[attempt.replica])
