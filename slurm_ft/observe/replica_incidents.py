"""Opens and closes the incidents of single replicas: failures, aborted communication and being left out.

A restarted replica has recovered at the first commit of its new attempt. If that attempt joins no quorum, its first
progress suffices. If it need not report progress, the start of its ranks does.

The leave of a joined job is no incident. Its loss is one for each of its replicas, which ends as after a lost node.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Sequence

from slurm_ft.core import notes, root_cause
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.job_state import JoinedJob
from slurm_ft.core.phases import RESUMED
from slurm_ft.core.reasons import Reason
from slurm_ft.core.roles import ACTOR_FAILED, role_of
from slurm_ft.core.state import BY_STEP, FINAL, IN_PLACE, SPARE, Failure, Replica, RunState, State, with_node_names
from slurm_ft.observe.incident_book import IncidentBook
from slurm_ft.observe.incidents import (
    ACTOR_FAILURE,
    COMM_ABORT,
    JOB_LOST,
    LEFT_OUT,
    Incident,
    Vote,
)
from slurm_ft.observe.run_incidents import Failovers

INJECTION_WINDOW = 600.0
"""The first failure within this many seconds of an injected fault is attributed to that fault."""
JOB_LOSS_WINDOW = 60.0
"""A node that was found lost at most this many seconds before its job was lost with that job."""


class _Injections:
    """The last fault that was injected into each replica, until an incident accounts for it."""

    def __init__(self) -> None:
        self._times: dict[int, float] = {}

    def record(self, replica: int, t: float) -> None:
        self._times[replica] = t

    def consume(self, replica: int, now: float) -> bool:
        """Forgets the replica's injected fault. Returns whether it explains a failure that is detected `now`."""
        injected_at = self._times.pop(replica, -math.inf)
        return now - injected_at < INJECTION_WINDOW

    def forget_survived(self, incident: Incident) -> None:
        """Forgets the injected abort from which a replica has recovered, so that its next failure counts as real."""
        if incident.cause == COMM_ABORT and self._times.get(incident.replica) == incident.failed:
            del self._times[incident.replica]


class _Recovery(enum.Enum):
    """What an event shows about a restarted replica."""

    PENDING = enum.auto()
    COMMITTED = enum.auto()
    RUNNING = enum.auto()
    """It has recovered, and no commit is expected."""


def _record_restart(
    incident: Incident, event: Event, t: float, votes: Sequence[Vote], expects_progress: bool
) -> _Recovery:
    """Records an event of the replica of an open incident. Returns whether it shows a recovery."""
    data = event.data
    if event.kind is Kind.REPLICA_PLACED:
        _record_placement(incident, event)
    elif event.kind is Kind.HOST_REPLACED:
        has_own_node_returned = data.get("bad") == data.get("spare")
        incident.restart_level = "" if has_own_node_returned else SPARE
    elif event.kind is Kind.STEP_LAUNCHED and incident.restart_level != SPARE:
        incident.restart_level = BY_STEP
    elif event.kind is Kind.RANKS_STARTED and incident.relaunched_attempt is None:
        _record_relaunch(incident, event, t)
        if data.get("recovered") or not expects_progress:  # the processes of a mesh need not report progress
            return _Recovery.RUNNING
    elif incident.relaunched_attempt is not None and data.get("attempt") == incident.relaunched_attempt:
        return _record_new_attempt(incident, event, t, votes)
    return _Recovery.PENDING


def _find_recovering_commit(incident: Incident, event: Event, votes: Sequence[Vote]) -> float | None:
    """Returns the time of the commit among `votes` that ends an incident, judging by its time and not its attempt."""
    needs_restart = incident.cause not in (COMM_ABORT, LEFT_OUT)
    if needs_restart and event.kind is not Kind.COMMITS:
        return None  # a single commit names its attempt, and is left to `_record_restart`
    delay = incident.stages.get("relaunched", math.inf if needs_restart else 0.0)
    since = incident.failed + delay
    for vote in votes:
        if incident.replica in vote.replicas and vote.commits.committed and vote.commits.began >= since:
            return vote.commits.began
    return None


def _record_placement(incident: Incident, event: Event) -> None:
    """Begins the recovery anew, because a restart on the old nodes has not completed it."""
    incident.restart_level = SPARE
    incident.new_job = str(event.data.get("job_id", ""))
    incident.relaunched_attempt = None
    incident.stages = {name: seconds for name, seconds in incident.stages.items() if name == "detected"}


def _record_relaunch(incident: Incident, event: Event, t: float) -> None:
    incident.relaunched_attempt = event.data.get("attempt")
    if not incident.restart_level and event.data.get("rung") == IN_PLACE:
        incident.restart_level = IN_PLACE
    incident.record_stage("relaunched", t)


def _record_new_attempt(incident: Incident, event: Event, t: float, votes: Sequence[Vote]) -> _Recovery:
    """Records the stage that the restarted ranks have reached."""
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
        return _Recovery.COMMITTED
    elif event.kind is Kind.PROGRESSED:
        if not incident.source and data.get("source"):
            incident.source = str(data["source"])
        incident.record_stage("progressed", t)
        if "joined" not in incident.stages:  # without a quorum there will be no commit
            return _Recovery.RUNNING
    return _Recovery.PENDING


class ReplicaIncidents:
    """Follows the replicas' incidents."""

    def __init__(self, book: IncidentBook, failovers: Failovers) -> None:
        self._book = book
        self._failovers = failovers
        self._injections = _Injections()

    def close_committed(self, event: Event, votes: Sequence[Vote]) -> None:
        """Closes the incidents whose replicas have committed again in `votes`."""
        for incident in self._book.open_incidents():
            committed_at = _find_recovering_commit(incident, event, votes)
            if committed_at:
                self._book.close_at_commit(incident, committed_at)
                self._injections.forget_survived(incident)

    def withdraw_effects_of_stop(self, event: Event, state: RunState) -> None:
        """Drops the incidents that a stop has caused. Slurm's SIGTERM may reach job steps before the head."""
        for incident in self._book.open_incidents():
            if incident.failure is None or incident.injected:
                continue
            is_recent = event.t - incident.failed < root_cause.STOP_WINDOW
            if is_recent and _may_be_effect_of_stop(incident.failure, state.replicas[incident.replica], state):
                self._book.withdraw(incident)

    def job_leaves(self, job: JoinedJob, event: Event, state: RunState) -> None:
        """Revises the incidents that were only the first signs of a joined job's end."""
        if not job.is_lost:
            self.withdraw_effects_of_stop(event, state)
            return
        for incident in self._book.open_incidents():
            if _is_lost_with(job, incident, state, event.t):
                incident.cause = JOB_LOST
                incident.what = f"job {job.slurm_id} was lost"
                incident.rank = None
                incident.host = ""

    def track(
        self, previous: Replica, event: Event, state: RunState, t: float, votes: Sequence[Vote], expects_progress: bool
    ) -> None:
        """Applies an event of one replica. `previous` is that replica before it, and `state` is the run after it.

        One event may do several things: first to the incident that was open, then through a new failure, and last by
        ending the replica, which also closes the incident of that new failure.
        """
        replica = state.replicas[previous.id]
        if _is_injection(event):
            self._injections.record(replica.id, t)

        if previous.state is State.FAILED and replica.state is State.PENDING:
            self._book.reopen(replica.id)
        ongoing = self._book.find_open(replica.id)
        if ongoing is None:
            self._open_without_failure(replica, event, state, t)
        elif ongoing.cause != COMM_ABORT:
            recovery = _record_restart(ongoing, event, t, votes, expects_progress)
            self._close_if_recovered(ongoing, recovery, t)

        sign_of_recovery = Kind.PROGRESSED if expects_progress else Kind.RANKS_STARTED
        if event.kind is sign_of_recovery or replica.state is State.DONE:
            self._book.recover_inherited(replica.id)

        if replica.failure is not None and replica.failure is not previous.failure:
            self._track_failure(replica.failure, event, replica, state, previous.since)

        if replica.state in FINAL and previous.state not in FINAL:
            self._replica_ended(replica, ongoing)
        elif incident := self._book.find_open(replica.id):
            incident.is_parked = replica.state is State.PARKED
            incident.is_stranded = incident.is_parked and replica.is_stranded
            incident.is_vacant = replica.is_vacant

    def _open_without_failure(self, replica: Replica, event: Event, state: RunState, t: float) -> None:
        """Opens an incident if the event reports a disturbance that the replica may survive without a restart."""
        is_abort = _is_injection(event) and event.data.get("kind") == COMM_ABORT
        if is_abort and state.uses_torchft:
            self._book.open(_aborted_communication(replica, event, t))
        elif notes.topic(event) is notes.Topic.LEFT_OUT:
            self._book.open(_left_out(replica, event, t))

    def _close_if_recovered(self, incident: Incident, recovery: _Recovery, t: float) -> None:
        if recovery is _Recovery.COMMITTED:
            self._book.close_at_commit(incident, t)
        elif recovery is _Recovery.RUNNING:
            self._book.close(incident.replica, "healed")

    def _track_failure(self, failure: Failure, event: Event, replica: Replica, state: RunState, since: float) -> None:
        """Opens an incident for a new failure, or updates that of a revised one. It is not older than `since`."""
        known = self._book.latest.get(replica.id)
        if known is not None and _is_revision(failure, known):
            is_further_try = failure.launch  # it has the same cause
            if not is_further_try and known.cause != JOB_LOST:
                _set_cause(known, failure, event, replica, state)
            return
        if _may_be_effect_of_stop(failure, replica, state) and not event.data.get("injected"):
            return

        self._end_superseded(replica.id, failure)
        is_injected = self._injections.consume(replica.id, event.t)
        failed_at = self._failovers.start_of(failure, since)
        incident = Incident(replica.id, replica.attempt, failed_at, what="", cause="", injected=is_injected)
        _set_cause(incident, failure, event, replica, state)
        incident.record_stage("detected", event.t)
        self._book.open(incident)

    def _end_superseded(self, replica: int, failure: Failure) -> None:
        """Ends the incident that is open when a replica fails. Being left out was only the first sign of a hang."""
        incident = self._book.find_open(replica)
        if incident is None:
            return
        if failure.hung and incident.cause == LEFT_OUT:
            self._book.withdraw(incident)
        else:
            self._book.close(replica, "failed again")

    def _replica_ended(self, replica: Replica, ongoing: Incident | None) -> None:
        """Closes the open incident of a replica in a final state. `ongoing` was open before the event."""
        if ongoing is not None:
            ongoing.lacked_nodes = replica.is_given_up and replica.reason_code is Reason.NODES_LOST
        outcome, why = _outcome_of(replica)
        self._book.close(replica.id, outcome, why)


def _is_injection(event: Event) -> bool:
    return event.kind is Kind.INJECTED and not event.data.get("error")


def _may_be_effect_of_stop(failure: Failure, replica: Replica, state: RunState) -> bool:
    """Returns whether the stop of the run, or Slurm's SIGTERM to the replica's joined job, explains a failure."""
    is_stopped_from_outside = bool(state.stop) and not state.giving_up
    departure = state.departure_of(replica)
    is_signaled = departure is not None and departure.is_signaled
    return (is_stopped_from_outside or is_signaled) and root_cause.may_follow_stop(failure)


def _is_lost_with(job: JoinedJob, incident: Incident, state: RunState, now: float) -> bool:
    """Returns whether the loss of a job explains an open incident. Its replica may have taken a spare already."""
    failure = incident.failure
    if failure is None or now - incident.failed - incident.stages["detected"] > JOB_LOSS_WINDOW:
        return False
    if failure.lost_node:
        return failure.lost_node in job.hosts
    has_no_cause_of_its_own = failure.launch or root_cause.may_follow_stop(failure)
    return has_no_cause_of_its_own and state.job_of(state.replicas[incident.replica]) is job


def _aborted_communication(replica: Replica, event: Event, t: float) -> Incident:
    what = "communication with its peers was aborted"
    return Incident(replica.id, replica.attempt, t, what, COMM_ABORT, rank=event.data.get("rank"), injected=True)


def _left_out(replica: Replica, event: Event, t: float) -> Incident:
    return Incident(replica.id, replica.attempt, t, notes.text_of(event), LEFT_OUT, stages={"detected": event.t - t})


def _is_revision(failure: Failure, incident: Incident) -> bool:
    """Returns whether `failure` is a new version of the incident's failure."""
    return incident.failure is not None and incident.failure.number == failure.number


def _outcome_of(replica: Replica) -> tuple[str, str]:
    """Returns the outcome of the incident of a replica that has reached a final state, and the reason for it."""
    if replica.state is State.FAILED and not replica.is_vacant:  # a vacant one only ends with the run
        return "given up", replica.why
    if replica.state is State.DONE:
        return "healed", ""
    if replica.reason_code is Reason.PEERS_FINISHED:
        return "finished", replica.why
    return "stopped", replica.why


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
