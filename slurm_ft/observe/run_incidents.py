"""Opens and closes the incidents that concern the whole run: failovers, diverged weights, failed votes, the loss."""

from __future__ import annotations

from collections.abc import Sequence

from slurm_ft.core import notes
from slurm_ft.core.events import Event, Kind, get_number
from slurm_ft.core.state import Failure, RunState
from slurm_ft.observe.incident_book import IncidentBook
from slurm_ft.observe.incidents import (
    HEAD,
    LOSS,
    VOTES,
    WEIGHTS,
    Incident,
    Vote,
)


class Failovers:
    """Follows head failovers. One ends when the agents have reconnected and the training goes on."""

    def __init__(self, book: IncidentBook) -> None:
        self._book = book
        self._last: Incident | None = None  # it is kept after it has ended

    def head_started(self, event: Event, t: float) -> None:
        """Opens an incident if the new head has taken over from a silent one."""
        silence = get_number(event.data, "silence")
        if not silence:
            return
        self._book.close(HEAD, "failed again")
        host = str(event.data.get("before", ""))
        incident = Incident(HEAD, event.epoch, t - silence, f"the head on {host} was lost", "head lost", host=host)
        incident.restart_level = f"to {event.data.get('host', '?')}"
        incident.record_stage("detected", t)
        incident.record_stage("head", t + (get_number(event.data, "up") or 0.0))
        incident.record_stage("controller", event.t)
        self._last = incident
        self._book.open(incident)

    def track(self, event: Event, state: RunState, votes: Sequence[Vote], expects_progress: bool) -> None:
        """Records the stages of an open failover, and closes it once the training goes on."""
        failover = self._book.find_open(HEAD)
        if failover is None:
            return
        # The new controller first receives the commits that the old one has not logged.
        restored = _controller_start(failover)
        commits = [vote.commits for vote in votes if vote.commits.committed and vote.commits.ended >= restored]
        if event.kind is Kind.ADOPTED:
            failover.record_stage("adopted", event.t)
        elif commits:
            failover.record_stage("committed", max(restored, commits[0].began))
        elif event.kind is Kind.PROGRESS and not state.uses_torchft:
            failover.record_stage("progressed", event.t)

        awaits_progress = expects_progress and failover.recovery_seconds is None
        if "adopted" in failover.stages and not awaits_progress:
            self._book.close(HEAD, "healed")

    def run_ended(self) -> None:
        failover = self._book.find_open(HEAD)
        if failover is not None and "adopted" in failover.stages:
            self._book.close(HEAD, "healed")  # the run ended before the next commit, or never commits

    def start_of(self, failure: Failure, since: float) -> float:
        """Returns when a replica's failure began. A corrected time is not before `since`.

        A new controller counts an agent's silence from its own start. On the head's node, it began much earlier.
        """
        failover = self._last
        if failover is None or failure.lost_node != failover.host:
            return failure.t
        has_reconnected = failure.t > _controller_start(failover)
        if has_reconnected:
            return failure.t
        return min(failure.t, max(failover.failed, since))


def _controller_start(failover: Incident) -> float:
    return failover.failed + failover.stages["controller"]


def track_divergence(book: IncidentBook, event: Event, state: RunState) -> None:
    """Keeps an incident open while weights differ. If the outlier restarts, its failure is the incident instead."""
    if event.kind is not Kind.WEIGHTS:
        return
    divergence = state.divergence
    incident = book.find_open(WEIGHTS)
    if divergence is None:
        if incident is not None:
            incident.restart_level = f"{incident.what}; they are equal again at sync step {event.data['step']}"
            book.close(WEIGHTS, "healed")
    elif incident is not None:
        incident.what = divergence.what
        incident.why = divergence.what
    elif event.data.get("then") != "heal":
        what = divergence.what
        book.open(Incident(WEIGHTS, 0, event.t, what, "differ", outcome="parted", why=what))


def track_loss(book: IncidentBook, event: Event) -> None:
    """Keeps an incident open while the loss is high, across jobs."""
    if event.kind is Kind.LOSS_ROSE:
        book.open(Incident(LOSS, 0, event.t, str(event.data.get("what")), "loss rose", outcome="parted"))
    elif event.kind is Kind.LOSS_SETTLED and event.data.get("accepted"):
        book.close(LOSS, "dismissed")
    elif event.kind is Kind.LOSS_SETTLED:
        book.close(LOSS, "healed", str(event.data.get("what")))
    elif event.kind is Kind.ROLLED_BACK:
        book.close(LOSS, "rolled back")


def track_failed_votes(book: IncidentBook, event: Event, t: float) -> None:
    """Keeps an incident open from the controller's note that votes keep failing to its note that they succeed."""
    topic = notes.topic(event)
    incident = book.find_open(VOTES)
    if topic is notes.Topic.VOTES_FAILING:
        if incident is None:
            incident = Incident(VOTES, 0, t, notes.text_of(event), "failed votes")
            incident.record_stage("detected", event.t)
            book.open(incident)
        else:
            incident.what = notes.text_of(event)
    elif topic is notes.Topic.VOTES_RECOVERED and incident is not None:
        book.close_at_commit(incident, t)
