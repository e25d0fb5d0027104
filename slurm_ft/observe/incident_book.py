"""Stores a run's incidents, and counts what the other replicas have committed and lost during each.

A survivor's failed vote is *charged* to the latest incident at that time, as lost training steps. The charge is
*refunded* if a retry saves those steps. Each vote has at most one charge, so overlapping incidents never count a step
twice.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence

from slurm_ft.core.commits import Commits
from slurm_ft.core.progress import LONGEST_INTERVAL
from slurm_ft.observe.incidents import (
    HEAD,
    LOSS,
    NOT_RESUMED,
    WEIGHTS,
    Incident,
    Vote,
)

MAX_RECENT_VOTES = 20_000
"""Votes to retain for failures that are detected late. Covers five minutes of 8 replicas at 8 votes per second."""

MAX_COMMIT_LAG = 2 * LONGEST_INTERVAL
"""Seconds by which the commits of surviving replicas may lag in the event log."""


class _SurvivorSteps:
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


class IncidentBook:
    """The incidents of a run. At most one is open for each value of `Incident.replica`.

    An open incident ends in one of these ways:

    | Method            | Outcome            | Later votes count toward it                              |
    | ----------------- | ------------------ | -------------------------------------------------------- |
    | `close_at_commit` | healed             | if they were held before it, since votes are logged late |
    | `close`           | the caller's       | only after "given up", since the others keep training    |
    | `interrupt_all`   | interrupted        | no                                                       |
    | `withdraw`        | it is deleted      | no                                                       |

    A later job may still change the outcome to "healed", through `recover_inherited`. A joined job may `reopen` an
    incident that was given up.

    Attributes:
        all: The incidents, in the order of their detection.
        latest: The incident of each replica's last failure in the latest job.
    """

    def __init__(self) -> None:
        self.all: list[Incident] = []
        self.latest: dict[int, Incident] = {}
        self._open: dict[int, Incident] = {}
        self._still_counting: list[Incident] = []  # closed incidents toward which votes still count
        self._survivors = _SurvivorSteps()

        self._job_id = ""
        self._first_of_job = 0  # an index into `all`
        self._inherited: list[Incident] = []  # the incidents that were unresolved when this job started

    @property
    def of_job(self) -> list[Incident]:
        """The incidents of the latest job."""
        return self.all[self._first_of_job :]

    def open_incidents(self) -> list[Incident]:
        return list(self._open.values())

    def find_open(self, replica: int) -> Incident | None:
        return self._open.get(replica)

    def open(self, incident: Incident) -> None:
        self.all.append(incident)
        self._open[incident.replica] = incident
        if incident.failure is not None:
            self.latest[incident.replica] = incident
        self._survivors.count_earlier_votes(incident)

    def close(self, replica: int, outcome: str, why: str = "") -> None:
        """Closes a replica's open incident, if it has one."""
        incident = self._open.pop(replica, None)
        if incident is None:
            return
        incident.outcome = outcome
        incident.why = why
        incident.is_parked = False
        incident.is_stranded = False
        if outcome == "given up":
            self._still_counting.append(incident)

    def reopen(self, replica: int) -> None:
        """Continues the incident for which a replica was given up, if there is one."""
        incident = self.latest.get(replica)
        if incident is None or incident.outcome != "given up":
            return
        incident.outcome = "open"
        incident.why = ""
        incident.lacked_nodes = False
        self._open[replica] = incident
        self._still_counting = [other for other in self._still_counting if other is not incident]

    def close_at_commit(self, incident: Incident, t: float) -> None:
        """Closes an open incident as healed by a commit at `t`."""
        incident.record_stage("committed", t)
        incident.closed = t
        self.close(incident.replica, "healed")
        if t < math.inf:  # a damaged time must not make it count votes forever
            self._still_counting.append(incident)

    def interrupt_all(self, why: str) -> None:
        self._open.pop(WEIGHTS, None)  # it keeps its outcome, because the weights still differ
        for replica in [each for each in self._open if each != LOSS]:  # that one outlasts its job
            self.close(replica, "interrupted", why)

    def withdraw(self, incident: Incident) -> None:
        """Deletes an open incident that has turned out to be none of its own."""
        del self._open[incident.replica]
        if self.latest.get(incident.replica) is incident:
            del self.latest[incident.replica]
        self.all = [other for other in self.all if other is not incident]

    def count_votes(self, votes: Sequence[Vote], now: float) -> None:
        """Counts the votes of an event, if it has any, toward the incidents during which they were held."""
        cutoff = now - MAX_COMMIT_LAG
        self._still_counting = [
            incident for incident in self._still_counting if incident.outcome == "given up" or incident.closed > cutoff
        ]
        if votes:
            self._survivors.count_votes(votes, [*self._open.values(), *self._still_counting])

    def start_job(self, job_id: str) -> None:
        """Marks the open incidents as interrupted, until the new job recovers from them."""
        self.interrupt_all(why="")
        self._job_id = job_id
        self._first_of_job = len(self.all)
        self._inherited = [incident for incident in self.all if incident.outcome in NOT_RESUMED]
        self.latest.clear()
        self._still_counting.clear()
        self._survivors.job_started()

    def end_job(self, why: str, is_unfinished: bool) -> None:
        """Marks the open incidents as interrupted, and the unresolved ones of an unfinished run as needing a job."""
        self.interrupt_all(why)
        for incident in self.latest.values():
            incident.needs_job = is_unfinished and incident.outcome in NOT_RESUMED

    def recover_inherited(self, replica: int) -> None:
        """Marks the incidents that earlier jobs have left unresolved as recovered.

        It records no stage, because the time in the queue would pass for the duration of a recovery.
        """
        for incident in self._inherited:
            if incident.replica in (replica, HEAD):
                incident.outcome = "healed"
                incident.why = ""
                incident.needs_job = False
                incident.recovered_in = self._job_id
