"""Derives incidents, with their recovery timelines, from a run's events.

An incident's cause comes from core/root_cause.py, and the effects of a stop do not count. Timelines contain only
observed stages: a script without torchft joins no quorum and has recovered at its first progress. A head failover ends
with the first commit under the new head.
"""

from __future__ import annotations

from collections.abc import Sequence

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.state import RunState
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.observe.incident_book import IncidentBook
from slurm_ft.observe.incidents import (
    Incident,
    Vote,
)
from slurm_ft.observe.replica_incidents import ReplicaIncidents
from slurm_ft.observe.run_incidents import Failovers, track_divergence, track_failed_votes, track_loss


class IncidentTracker:
    """Collects a run's incidents. The ledger passes it every event."""

    def __init__(self) -> None:
        self._book = IncidentBook()
        self._failovers = Failovers(self._book)
        self._replicas = ReplicaIncidents(self._book, self._failovers)
        self._expects_progress = False  # a Monarch program need not report steps

    @property
    def all(self) -> list[Incident]:
        """The incidents, in the order of their detection."""
        return self._book.all

    @property
    def latest(self) -> dict[int, Incident]:
        """The incident of each replica's last failure in the latest job."""
        return self._book.latest

    @property
    def of_job(self) -> list[Incident]:
        """The incidents of the latest job."""
        return self._book.of_job

    def add(self, before: RunState, event: Event, after: RunState, t: float, votes: Sequence[Vote]) -> None:
        """Applies an event that occurred at `t` and changed the run's state from `before` to `after`."""
        is_training_run = bool(after.replicas) and not after.roles
        if is_training_run or event.kind is Kind.PROGRESSED:
            self._expects_progress = True

        self._book.count_votes(votes, event.t)
        if votes:
            self._replicas.close_committed(event, votes)
        self._track_run(event, after, t, votes)
        if event.replica is not None and 0 <= event.replica < len(before.replicas):
            self._replicas.track(before.replicas[event.replica], event, after, t, votes, self._expects_progress)

    def job_started(self, job_id: str) -> None:
        """Marks the open incidents as interrupted, until the new job recovers from them."""
        self._book.start_job(job_id)

    def _track_run(self, event: Event, state: RunState, t: float, votes: Sequence[Vote]) -> None:
        if event.kind is Kind.RUN_ENDED:
            self._failovers.run_ended()
            why = str(event.data.get("why", ""))
            self._book.end_job(why, is_unfinished=event.data.get("code") == EXIT_TRY_AGAIN)
        elif event.kind is Kind.STOP_REQUESTED:
            self._replicas.withdraw_effects_of_stop(event, state)
        elif event.kind is Kind.JOB_LEAVING and (job := state.jobs.get(str(event.data.get("job")))):
            self._replicas.job_leaves(job, event, state)
        elif event.kind is Kind.HEAD_STARTED:
            self._failovers.head_started(event, t)
        self._failovers.track(event, state, votes, self._expects_progress)
        track_divergence(self._book, event, state)
        track_failed_votes(self._book, event, t)
        track_loss(self._book, event)
