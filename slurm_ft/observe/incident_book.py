"""Stores a run's incidents, and decides which of them a vote counts toward."""

from __future__ import annotations

import math
from collections.abc import Sequence

from slurm_ft.observe.incidents import (
    HEAD,
    NOT_RESUMED,
    WEIGHTS,
    Incident,
    Vote,
)
from slurm_ft.observe.survivor_steps import MAX_COMMIT_LAG, SurvivorSteps


class IncidentBook:
    """The incidents of a run. At most one is open for each value of `Incident.replica`.

    An open incident ends in one of these ways:

    | Method            | Outcome            | Later votes count toward it                              |
    | ----------------- | ------------------ | -------------------------------------------------------- |
    | `close_at_commit` | healed             | if they were held before it, since votes are logged late |
    | `close`           | the caller's       | only after "given up", since the others keep training    |
    | `interrupt_all`   | interrupted        | no                                                       |
    | `withdraw`        | it is deleted      | no                                                       |

    A later job may still change the outcome to "healed", through `recover_inherited`.

    Attributes:
        all: The incidents, in the order of their detection.
        latest: The incident of each replica's last failure in the latest job.
    """

    def __init__(self) -> None:
        self.all: list[Incident] = []
        self.latest: dict[int, Incident] = {}
        self._open: dict[int, Incident] = {}
        self._still_counting: list[Incident] = []  # closed incidents toward which votes still count
        self._survivors = SurvivorSteps()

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

    def close_at_commit(self, incident: Incident, t: float) -> None:
        """Closes an open incident as healed by a commit at `t`."""
        incident.record_stage("committed", t)
        incident.closed = t
        self.close(incident.replica, "healed")
        if t < math.inf:  # a damaged time must not make it count votes forever
            self._still_counting.append(incident)

    def interrupt_all(self, why: str) -> None:
        self._open.pop(WEIGHTS, None)  # it keeps its outcome, because the weights still differ
        for replica in list(self._open):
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
