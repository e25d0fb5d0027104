"""Counts what the other replicas have committed and lost during each incident.

A survivor's failed vote is *charged* to the latest incident at that time, as lost training steps. The charge is
*refunded* if a retry saves those steps. Each vote has at most one charge, so overlapping incidents never count a step
twice.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from slurm_ft.core.commits import Commits
from slurm_ft.core.progress import LONGEST_INTERVAL
from slurm_ft.observe.incidents import Incident, Vote

MAX_RECENT_VOTES = 20_000
"""Votes to retain for failures that are detected late. Covers five minutes of 8 replicas at 8 votes per second."""

MAX_COMMIT_LAG = 2 * LONGEST_INTERVAL
"""Seconds by which the commits of surviving replicas may lag in the event log."""


class SurvivorSteps:
    """Updates `survivor_commits` and `survivor_lost` of the incidents."""

    def __init__(self) -> None:
        self._recent: deque[Vote] = deque(maxlen=MAX_RECENT_VOTES)
        self._charges: dict[tuple[int, Vote], Incident | None] = {}  # who pays for each failed vote of a survivor
        self._undecided: dict[int, Vote] = {}  # each replica's last vote, if it has failed

    def job_started(self) -> None:
        self._recent.clear()
        self._charges.clear()

    def count_votes(self, votes: Sequence[Vote], incidents: Sequence[Incident]) -> None:
        """Counts the votes of one event toward the incidents during which they were held."""
        self._recent.extend(votes)
        for vote in votes:
            self._refund_saved_steps(vote)
            if not vote.commits.committed:
                self._charge_survivors(vote, incidents)
            down = {incident.replica for incident in incidents if incident.is_rejoining_in(vote.commits)}
            for incident in incidents:
                incident.count_vote(vote, down)

    def count_earlier_votes(self, incident: Incident) -> None:
        """Counts the votes since the failure of a new incident. Hangs are detected minutes after they begin."""
        unfinished = self._undecided.pop(incident.replica, None)
        if unfinished is not None:  # the replica has failed before it could retry
            self._refund(incident.replica, unfinished)
        for vote in reversed(self._recent):
            if vote.commits.ended < incident.failed - MAX_COMMIT_LAG:
                break
            incident.count_vote(vote)
            if not vote.commits.committed and vote.commits.ended >= incident.failed:
                self._move_charges(vote, incident)

    def _refund_saved_steps(self, vote: Vote) -> None:
        """Refunds the previous, failed vote of each voter, if `vote` shows that its work was not lost."""
        for replica in self._undecided.keys() & vote.replicas:
            failed = self._undecided.pop(replica)
            has_moved_on = vote.commits.first > failed.commits.first
            if vote.again or (has_moved_on and self._is_committed(failed.commits)):
                self._refund(replica, failed)

    def _is_committed(self, failed: Commits) -> bool:
        """Returns whether a peer has committed this sync step, and with it the work of the whole quorum."""
        for vote in self._recent:
            commits = vote.commits
            if commits.committed and commits.quorum_id == failed.quorum_id and commits.last == failed.last:
                return True
        return False

    def _charge_survivors(self, vote: Vote, incidents: Sequence[Incident]) -> None:
        """Charges a failed vote to the latest failure. A replica that is recovering itself is no survivor."""
        ongoing = [incident for incident in incidents if incident.failed <= vote.commits.ended <= incident.closed]
        recovering = {incident.replica for incident in ongoing}
        latest = max(ongoing, key=lambda incident: incident.failed, default=None)
        for replica in vote.replicas:
            if replica not in recovering:
                self._undecided[replica] = vote
                self._charge(replica, vote, latest)

    def _move_charges(self, vote: Vote, incident: Incident) -> None:
        """Charges a failed vote to an incident that was detected after it."""
        for replica in vote.replicas:
            if (replica, vote) in self._charges:
                is_survivor = replica != incident.replica
                self._charge(replica, vote, incident if is_survivor else None)

    def _charge(self, replica: int, vote: Vote, incident: Incident | None) -> None:
        self._refund(replica, vote)
        self._charges[replica, vote] = incident
        if incident is not None:
            incident.survivor_lost[replica] = incident.survivor_lost.get(replica, 0) + vote.commits.lost

    def _refund(self, replica: int, vote: Vote) -> None:
        incident = self._charges.pop((replica, vote), None)
        if incident is not None:
            incident.survivor_lost[replica] -= vote.commits.lost
