"""Derives incidents, with their recovery timelines, from a run's events.

An incident's cause comes from core/root_cause.py, and the effects of a stop do not count. Timelines contain only
observed stages: a script without torchft joins no quorum and has recovered at its first progress. A head failover ends
with the first commit under the new head.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from slurm_ft.core import notes, root_cause
from slurm_ft.core.events import Event, Kind, get_number
from slurm_ft.core.phases import RESUMED
from slurm_ft.core.reasons import Reason
from slurm_ft.core.roles import ACTOR_FAILED, role_of
from slurm_ft.core.state import BY_STEP, FINAL, IN_PLACE, SPARE, Failure, Replica, RunState, State, with_node_names
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.observe.incidents import (
    ACTOR_FAILURE,
    COMM_ABORT,
    HEAD,
    LEFT_OUT,
    NOT_RESUMED,
    VOTES,
    WEIGHTS,
    Incident,
    Vote,
)
from slurm_ft.observe.survivor_steps import MAX_COMMIT_LAG, SurvivorSteps

INJECTION_WINDOW = 600.0
"""The first failure within this many seconds of an injected fault is attributed to that fault."""


class IncidentTracker:
    """Collects a run's incidents. The ledger passes it every event.

    Attributes:
        all: The incidents, in the order of their detection.
        latest: The incident of each replica's last failure in the latest job.
    """

    def __init__(self) -> None:
        self.all: list[Incident] = []
        self.latest: dict[int, Incident] = {}
        self._open: dict[int, Incident] = {}  # by `Incident.replica`
        # Closed incidents that still count votes: recent ones, since commits are logged late, and those of replicas
        # that were given up, since the others keep training.
        self._closed: list[Incident] = []
        self._survivors = SurvivorSteps()
        self._last_failover: Incident | None = None
        self._injected_at: dict[int, float] = {}
        self._expects_progress = False  # a Monarch program need not report steps

        self._job_id = ""
        self._first_of_job = 0  # an index into `all`
        self._inherited: list[Incident] = []  # the incidents that were unresolved when this job started

    @property
    def of_job(self) -> list[Incident]:
        """The incidents of the latest job."""
        return self.all[self._first_of_job :]

    def add(self, before: RunState, event: Event, after: RunState, t: float, votes: Sequence[Vote]) -> None:
        """Applies an event that occurred at `t` and changed the run's state from `before` to `after`."""
        is_training_run = bool(after.replicas) and not after.roles
        if is_training_run or event.kind is Kind.PROGRESSED:
            self._expects_progress = True
        self._track_votes(event, votes)
        self._track_run(event, after, t, votes)
        if event.replica is not None and 0 <= event.replica < len(before.replicas):
            self._track_replica(before.replicas[event.replica], event, after, t, votes)

    def job_started(self, job_id: str) -> None:
        """Marks the open incidents as interrupted, until the new job recovers from them."""
        self._interrupt_all(why="")
        self._job_id = job_id
        self._first_of_job = len(self.all)
        self._inherited = [incident for incident in self.all if incident.outcome in NOT_RESUMED]
        self.latest.clear()
        self._closed.clear()
        self._survivors.job_started()

    # Opening and closing

    def _open_incident(self, incident: Incident) -> None:
        self.all.append(incident)
        self._open[incident.replica] = incident
        self._survivors.count_earlier_votes(incident)

    def _close(self, replica: int, outcome: str, why: str = "", t: float = math.inf) -> None:
        """Closes a replica's open incident, if it has one. Votes after `t` do not count toward it."""
        incident = self._open.pop(replica, None)
        if incident is None:
            return
        incident.outcome = outcome
        incident.why = why
        incident.closed = t
        if t < math.inf or outcome == "given up":
            self._closed.append(incident)

    def _interrupt_all(self, why: str) -> None:
        self._open.pop(WEIGHTS, None)  # it keeps its outcome, because the weights still differ
        for replica in list(self._open):
            self._close(replica, "interrupted", why)

    # Votes

    def _track_votes(self, event: Event, votes: Sequence[Vote]) -> None:
        cutoff = event.t - MAX_COMMIT_LAG
        self._closed = [closed for closed in self._closed if closed.outcome == "given up" or closed.closed > cutoff]
        if not votes:
            return
        self._survivors.count_votes(votes, [*self._open.values(), *self._closed])
        for incident in list(self._open.values()):
            self._close_if_committed(incident, event, votes)

    def _close_if_committed(self, incident: Incident, event: Event, votes: Sequence[Vote]) -> None:
        needs_restart = incident.cause not in (COMM_ABORT, LEFT_OUT)
        if needs_restart and event.kind is not Kind.COMMITS:
            return  # a single commit names its attempt, and is left to `_track_restart`
        delay = incident.stages.get("relaunched", math.inf if needs_restart else 0.0)
        committed_at = _first_commit(votes, incident.replica, since=incident.failed + delay)
        if not committed_at:
            return
        incident.record_stage("committed", committed_at)
        self._close(incident.replica, "healed", t=committed_at)
        if incident.cause == COMM_ABORT and self._injected_at.get(incident.replica) == incident.failed:
            del self._injected_at[incident.replica]  # it has survived that, so its next failure is real

    # Incidents of the whole run

    def _track_run(self, event: Event, after: RunState, t: float, votes: Sequence[Vote]) -> None:
        if event.kind is Kind.RUN_ENDED:
            self._run_ended(event)
        elif event.kind is Kind.STOP_REQUESTED and _is_stopped_from_outside(after):
            self._withdraw_effects_of_stop(event.t)
        elif event.kind is Kind.HEAD_STARTED:
            self._head_started(event, t)
        if HEAD in self._open:
            self._track_failover(self._open[HEAD], event, after, votes)
        if event.kind is Kind.WEIGHTS:
            self._track_divergence(event, after)

        topic = notes.topic(event)
        if topic is notes.Topic.VOTES_FAILING:
            self._votes_failing(event, t)
        elif topic is notes.Topic.VOTES_RECOVERED and VOTES in self._open:
            self._open[VOTES].record_stage("committed", t)
            self._close(VOTES, "healed", t=t)

    def _run_ended(self, event: Event) -> None:
        failover = self._open.get(HEAD)
        if failover is not None and "adopted" in failover.stages:
            self._close(HEAD, "healed")  # the run ended before the next commit, or never commits
        self._interrupt_all(why=str(event.data.get("why", "")))
        is_unfinished = event.data.get("code") == EXIT_TRY_AGAIN
        for incident in self.latest.values():
            incident.needs_job = is_unfinished and incident.outcome in NOT_RESUMED

    def _withdraw_effects_of_stop(self, t: float) -> None:
        """Drops the incidents that a stop has caused. Slurm's SIGTERM may reach job steps before the head."""
        for replica, incident in list(self._open.items()):
            is_recent = t - incident.failed < root_cause.STOP_WINDOW
            is_effect = incident.failure is not None and root_cause.may_follow_stop(incident.failure)
            if is_recent and is_effect and not incident.injected:
                del self._open[replica]
                del self.latest[replica]
                self.all = [other for other in self.all if other is not incident]

    def _head_started(self, event: Event, t: float) -> None:
        """Opens an incident if the new head has taken over from a silent one."""
        silence = get_number(event.data, "silence")
        if not silence:
            return
        self._close(HEAD, "failed again")
        host = str(event.data.get("before", ""))
        incident = Incident(HEAD, event.epoch, t - silence, f"the head on {host} was lost", "head lost", host=host)
        incident.rung = f"to {event.data.get('host', '?')}"
        incident.record_stage("detected", t)
        incident.record_stage("head", t + (get_number(event.data, "up") or 0.0))
        incident.record_stage("controller", event.t)
        self._last_failover = incident
        self._open_incident(incident)

    def _track_failover(self, failover: Incident, event: Event, state: RunState, votes: Sequence[Vote]) -> None:
        """Records the stages of an open failover, and closes it once the training goes on."""
        # The new controller first receives the commits that the old one has not logged.
        restored = failover.failed + failover.stages["controller"]
        commits = [vote.commits for vote in votes if vote.commits.committed and vote.commits.ended >= restored]
        if event.kind is Kind.ADOPTED:
            failover.record_stage("adopted", event.t)
        elif commits:
            failover.record_stage("committed", max(restored, commits[0].began))
        elif event.kind is Kind.PROGRESS and not state.uses_torchft:
            failover.record_stage("progressed", event.t)

        awaits_progress = self._expects_progress and failover.recovery_seconds is None
        if "adopted" in failover.stages and not awaits_progress:
            self._close(HEAD, "healed")

    def _track_divergence(self, event: Event, after: RunState) -> None:
        """Keeps an incident open while weights differ. If the outlier restarts, its failure is the incident instead."""
        divergence = after.divergence
        incident = self._open.get(WEIGHTS)
        if divergence is None:
            if incident is not None:
                incident.rung = f"{incident.what}; they are equal again at sync step {event.data['step']}"
                self._close(WEIGHTS, "healed")
        elif incident is not None:
            incident.what = divergence.what
            incident.why = divergence.what
        elif event.data.get("then") != "heal":
            what = divergence.what
            self._open_incident(Incident(WEIGHTS, 0, event.t, what, "differ", outcome="parted", why=what))

    def _votes_failing(self, event: Event, t: float) -> None:
        if VOTES in self._open:
            self._open[VOTES].what = notes.text_of(event)
            return
        incident = Incident(VOTES, 0, t, notes.text_of(event), "failed votes")
        incident.record_stage("detected", event.t)
        self._open_incident(incident)

    # Incidents of one replica

    def _track_replica(self, previous: Replica, event: Event, state: RunState, t: float, votes: Sequence[Vote]) -> None:
        """Applies an event of one replica. `previous` is that replica before it, and `state` is the run after it."""
        incident = self._open.get(previous.id)
        if incident is not None and incident.cause != COMM_ABORT:
            self._track_restart(incident, event, t, votes)
        is_injection = event.kind is Kind.INJECTED and not event.data.get("error")
        if is_injection:
            self._injected_at[previous.id] = t

        replica = state.replicas[previous.id]
        if incident is None:
            if is_injection and event.data.get("kind") == COMM_ABORT and state.uses_torchft:
                self._open_incident(_aborted_communication(replica, event, t))
            elif notes.topic(event) is notes.Topic.LEFT_OUT:
                self._open_incident(_left_out(replica, event, t))

        sign_of_recovery = Kind.PROGRESSED if self._expects_progress else Kind.RANKS_STARTED
        if event.kind is sign_of_recovery or replica.state is State.DONE:
            self._recover_inherited(replica.id)
        if replica.failure is not None and replica.failure is not previous.failure:
            self._track_failure(replica.failure, event, replica, state, previous.since)
        if replica.state in FINAL and previous.state not in FINAL:
            if incident is not None:
                incident.lacked_nodes = replica.is_given_up and replica.reason_code is Reason.NODES_LOST
            outcome, why = _outcome_of(replica)
            self._close(replica.id, outcome, why)

    def _track_restart(self, incident: Incident, event: Event, t: float, votes: Sequence[Vote]) -> None:
        """Records how the replica of an open incident is restarted."""
        data = event.data
        if event.kind is Kind.HOST_REPLACED:
            has_own_node_returned = data.get("bad") == data.get("spare")
            incident.rung = "" if has_own_node_returned else SPARE
        elif event.kind is Kind.STEP_LAUNCHED and incident.rung != SPARE:
            incident.rung = BY_STEP
        elif event.kind is Kind.RANKS_STARTED and incident.relaunched_attempt is None:
            incident.relaunched_attempt = data.get("attempt")
            if not incident.rung and data.get("rung") == IN_PLACE:
                incident.rung = IN_PLACE
            incident.record_stage("relaunched", t)
            if data.get("recovered") or not self._expects_progress:  # the processes of a mesh need not report progress
                self._close(incident.replica, "healed")
        if incident.relaunched_attempt is not None and data.get("attempt") == incident.relaunched_attempt:
            self._track_new_attempt(incident, event, t, votes)

    def _track_new_attempt(self, incident: Incident, event: Event, t: float, votes: Sequence[Vote]) -> None:
        """Records the stage that the restarted ranks have reached, and closes the incident once they train."""
        data = event.data
        if event.kind is Kind.PHASE and data.get("phase") in ("imported", "joined", *RESUMED):
            stage = "healed" if data["phase"] in RESUMED else str(data["phase"])
            incident.record_stage(stage, t)
            if data.get("source"):  # the last source wins: outdated state from the keeper is replaced by a peer's
                incident.source = str(data["source"])
                incident.source_step = data.get("source_step")
        elif event.kind is Kind.QUORUM:
            incident.record_stage("joined", t)
        elif votes and votes[0].commits.committed:
            incident.record_stage("committed", t)
            self._close(incident.replica, "healed", t=t)
        elif event.kind is Kind.PROGRESSED:
            if not incident.source and data.get("source"):
                incident.source = str(data["source"])
            incident.record_stage("progressed", t)
            if "joined" not in incident.stages:  # without a quorum there will be no commit
                self._close(incident.replica, "healed")

    def _recover_inherited(self, replica: int) -> None:
        """Marks the incidents that earlier jobs have left unresolved as recovered.

        It records no stage, because the time in the queue would pass for the duration of a recovery.
        """
        for incident in self._inherited:
            if incident.replica in (replica, HEAD):
                incident.outcome = "healed"
                incident.why = ""
                incident.needs_job = False
                incident.recovered_in = self._job_id

    def _track_failure(self, failure: Failure, event: Event, replica: Replica, state: RunState, since: float) -> None:
        """Opens an incident for a new failure, or updates that of a revised one. It is not older than `since`."""
        known = self.latest.get(replica.id)
        if known is not None and _is_revision(failure, known):
            if not failure.launch:  # otherwise it has the same cause, and another try has failed
                _set_cause(known, failure, event, replica, state)
            return
        may_be_effect_of_stop = _is_stopped_from_outside(state) and root_cause.may_follow_stop(failure)
        if may_be_effect_of_stop and not event.data.get("injected"):
            return

        was_left_out = replica.id in self._open and self._open[replica.id].cause == LEFT_OUT
        if failure.hung and was_left_out:
            self.all.remove(self._open.pop(replica.id))
        self._close(replica.id, "failed again")

        injected_at = self._injected_at.pop(replica.id, -math.inf)
        is_injected = event.t - injected_at < INJECTION_WINDOW
        failed_at = self._time_of(failure, since)
        incident = Incident(replica.id, replica.attempt, failed_at, what="", cause="", injected=is_injected)
        _set_cause(incident, failure, event, replica, state)
        incident.record_stage("detected", event.t)
        self.latest[replica.id] = incident
        self._open_incident(incident)

    def _time_of(self, failure: Failure, since: float) -> float:
        """Returns when a failure began.

        A new controller counts an agent's silence from its own start. On the head's node, it began much earlier.
        """
        failover = self._last_failover
        if failover is None or failure.lost_node != failover.host:
            return failure.t
        has_reconnected = failure.t > failover.failed + failover.stages["controller"]
        if has_reconnected:
            return failure.t
        return min(failure.t, max(failover.failed, since))


def _is_stopped_from_outside(state: RunState) -> bool:
    return bool(state.stop) and not state.giving_up


def _first_commit(votes: Sequence[Vote], replica: int, since: float) -> float | None:
    """Returns the time of the replica's first commit that began at `since` or later, if there is one."""
    for vote in votes:
        if replica in vote.replicas and vote.commits.committed and vote.commits.began >= since:
            return vote.commits.began
    return None


def _aborted_communication(replica: Replica, event: Event, t: float) -> Incident:
    what = "communication with its peers was aborted"
    return Incident(replica.id, replica.attempt, t, what, COMM_ABORT, rank=event.data.get("rank"), injected=True)


def _left_out(replica: Replica, event: Event, t: float) -> Incident:
    return Incident(replica.id, replica.attempt, t, notes.text_of(event), LEFT_OUT, stages={"detected": event.t - t})


def _is_revision(failure: Failure, incident: Incident) -> bool:
    """Returns whether `failure` is a new version of the incident's failure."""
    return incident.failure is not None and incident.failure.number == failure.number


def _set_cause(incident: Incident, failure: Failure, event: Event, replica: Replica, state: RunState) -> None:
    """Copies the latest version of a replica's failure into its incident."""
    incident.consequence = failure.consequence
    incident.explanation = with_node_names(failure.explanation, state.nodes)
    is_same_cause = incident.failure is not None and incident.failure.what == failure.what
    incident.failure = failure
    if is_same_cause:
        return
    incident.what = with_node_names(failure.what, state.nodes)
    incident.role = role_of(state.roles, replica.id)
    incident.cause = _category(failure, incident.role, state)
    incident.rank = failure.rank
    incident.host = _failed_node(failure, event, replica, state)
    if event.data.get("injected") is True and not event.data.get("requested"):
        incident.injected = True
    incident.log = failure.log
    incident.traceback = failure.traceback


def _category(failure: Failure, role: str, state: RunState) -> str:
    if role and failure.what.startswith(ACTOR_FAILED):  # no process has exited
        return ACTOR_FAILURE
    if state.is_mesh and failure.lost_node:
        return root_cause.NODE_LOST
    return failure.category


def _failed_node(failure: Failure, event: Event, replica: Replica, state: RunState) -> str:
    """Returns the value of `Incident.host`: the node of a failure, under the name that an administrator would drain."""
    host = failure.host or str(event.data.get("node", ""))
    if not failure.launch:
        if event.kind is Kind.STEP_ENDING:
            stragglers = [name for name, slow in state.slow.items() if slow.until is None and name in replica.hosts]
            host = stragglers[0] if stragglers else ""
        elif not host and len(replica.hosts) == 1:
            host = state.nodes.get(replica.hosts[0], "")
    return state.nodes.get(host, host)


def _outcome_of(replica: Replica) -> tuple[str, str]:
    """Returns the outcome of the incident of a replica that has reached a final state, and the reason for it."""
    if replica.state is State.FAILED:
        return "given up", replica.why
    if replica.state is State.DONE:
        return "healed", ""
    if replica.reason_code is Reason.PEERS_FINISHED:
        return "finished", replica.why
    return "stopped", replica.why
