"""Derives incidents, with their recovery timelines, from a run's events.

An incident is a replica that has failed or was left out, a head failover, diverged weights or a series of failed votes.
Its cause comes from core/root_cause.py, and the effects of a stop do not count. Timelines contain only observed stages:
a script without torchft joins no quorum and has recovered at its first progress. A head failover ends with the first
commit under the new head.

The steps that survivors have lost exclude steps that a retry has saved. Overlapping incidents never count a step twice.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from slurm_ft.core import notes, root_cause
from slurm_ft.core.commits import Commits
from slurm_ft.core.events import Event, Kind, get_number
from slurm_ft.core.phases import RESUMED
from slurm_ft.core.progress import LONGEST_INTERVAL
from slurm_ft.core.reasons import Reason
from slurm_ft.core.roles import ACTOR_FAILED, role_of, with_role
from slurm_ft.core.state import BY_STEP, FINAL, IN_PLACE, SPARE, Failure, Replica, RunState, State, with_node_names
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.observe.event_text import RESTART_LEVELS, describe_source

HEAD = -1
"""The value of `Incident.replica` for a head failover."""
WEIGHTS = -2
"""The value of `Incident.replica` when weights diverged and no replica was restarted for it."""
VOTES = -3
"""The value of `Incident.replica` when commit votes failed repeatedly."""

FAILOVER_STAGES = ("head", "controller", "adopted")
STAGES = ("detected", *FAILOVER_STAGES, "relaunched", "imported", "joined", "healed", "committed", "progressed")
"""The stages of a recovery, in order. In a failover, `head` and `controller` are when the new processes started, and
`adopted` is when all agents reconnected. Programs without torchft have `progressed` instead of `committed`."""

COMM_ABORT = "comm-abort"
"""An injected fault that is an incident by itself, because torchft recovers from it without a restart."""
LEFT_OUT = "left out"
"""The others have gone on without a stalled replica. If it is then restarted as hung, that incident replaces this."""
ACTOR_FAILURE = "actor failed"
"""The cause of a failure that a Monarch program has reported."""
INJECTION_WINDOW = 600.0
"""The first failure within this many seconds of an injected fault is attributed to that fault."""

MAX_RECENT_VOTES = 20_000
"""Votes to retain for failures that are detected late. Covers five minutes of 8 replicas at 8 votes per second."""

MAX_COMMIT_LAG = 2 * LONGEST_INTERVAL
"""Seconds by which the commits of surviving replicas may lag in the event log."""


@dataclass
class Incident:
    """One failure and the recovery from it.

    Attributes:
        replica: The replica that failed; -1 for a head failover, -2 for diverged weights, -3 for failed votes.
        attempt: The attempt that failed.
        failed: When the failure occurred, as a Unix time.
        what: The failure message.
        cause: The stable category, such as `SIGKILL`, `exit 1`, `hang` or `host lost`.
        rank: The rank that failed, or None if the failure was not of one rank.
        host: The node on which it occurred.
        injected: Whether `slurm-ft inject` caused it.
        log: The path of the failed rank's log.
        traceback: The traceback or last output of the failed rank.
        stages: Seconds from the failure to each observed stage of the recovery, such as `detected`, `relaunched`,
            `joined`, `healed` and `committed`.
        relaunched_attempt: The attempt that replaced the failed one, if any.
        rung: Same as `restart_level`.
        outcome: `open`, `healed` (recovered), `failed again`, `given up`, `stopped`, `finished` (the other replicas
            finished first), `interrupted` (the job ended) or `parted` (the weights still differ).
        why: The reason for the outcome, if the replica did not recover.
        source: Where the restarted ranks got their state: `live`, `snapshot`, `neighbour`, `peer`, `jit`, `disk` or
            `none`. Empty if they did not report it.
        source_step: The step of that state: a sync step for `peer`, otherwise a training step.
        survivor_commits: Sync steps that the other replicas committed during the incident, summed over them.
        survivor_lost: Training steps that each other replica had to discard.
        closed: When the replica committed again, as a Unix time. Infinity if it has not.
        lacked_nodes: Whether the replica was given up because a node was down or faulty, and no spare was left.
        consequence: The first error that the failure has caused in another rank, if one was reported.
        failure: The failure of the replica, or None if the incident concerns the whole run.
        needs_job: Whether it was unresolved when its job ended with exit code 75, and still is.
        recovered_in: The ID of the later job in which the replica trained again, if it took one.
        role: In a Monarch job, the name of the replica's mesh.
        explanation: After a hang or a timeout, what the ranks were waiting for, if that is known.
    """

    replica: int
    attempt: int
    failed: float
    what: str
    cause: str
    rank: int | None = None
    host: str = ""
    injected: bool = False
    log: str = ""
    traceback: str = ""
    stages: dict[str, float] = field(default_factory=dict)
    relaunched_attempt: int | None = None
    rung: str = ""
    outcome: str = "open"
    why: str = ""
    source: str = ""
    source_step: int | None = None
    survivor_commits: int = 0
    survivor_lost: dict[int, int] = field(default_factory=dict)
    closed: float = math.inf
    lacked_nodes: bool = False
    consequence: str = ""
    failure: Failure | None = field(default=None, repr=False, compare=False)
    needs_job: bool = False
    recovered_in: str = ""
    role: str = ""
    explanation: str = ""

    @property
    def label(self) -> str:
        """Identifies what failed: `2-0` (replica 2, rank 0), `2`, `2 (trainers)`, `head`, `weights` or `votes`."""
        if self.replica < 0:
            return {HEAD: "head", WEIGHTS: "weights", VOTES: "votes"}[self.replica]
        if self.role:
            return with_role(self.replica, self.role)
        return str(self.replica) if self.rank is None else f"{self.replica}-{self.rank}"

    @property
    def short_label(self) -> str:
        """Like `label`, for a run with one replica: `rank 0`, or '' if the failure is not of one rank."""
        if self.replica < 0 or self.role:
            return self.label
        return "" if self.rank is None else f"rank {self.rank}"

    @property
    def source_description(self) -> str:
        """Where the restarted ranks got their state, for display. Empty if they did not report it."""
        return describe_source({"source": self.source, "source_step": self.source_step}) if self.source else ""

    @property
    def lost(self) -> int:
        """The largest number of training steps that any surviving replica discarded."""
        return max(self.survivor_lost.values(), default=0)

    @property
    def recovery_seconds(self) -> float | None:
        """Seconds from the failure to the next commit (without torchft: the next progress), or None if there was
        none."""
        return self.stages.get("committed", self.stages.get("progressed"))

    @property
    def restart_level(self) -> str:
        """`in place`, `by step` (in a new job step) or `spare`; for a failover, `to NODE`. Empty before the restart."""
        return self.rung

    @property
    def restart_description(self) -> str:
        """The restart level, for display."""
        return RESTART_LEVELS.get(self.rung, self.rung)

    @property
    def cause_description(self) -> str:
        """The cause, for display."""
        return CAUSES.get(self.cause, self.cause)

    @property
    def outcome_description(self) -> str:
        """The outcome, for display."""
        if self.recovered_in:
            return f"recovered in a later job (ID {self.recovered_in})"
        return "unresolved when its job ended" if self.needs_job else OUTCOMES[self.outcome]

    def record_stage(self, stage: str, t: float) -> None:
        """Records that `stage` was reached at the Unix time `t`, unless it was reached before."""
        self.stages.setdefault(stage, max(0.0, t - self.failed))

    def is_rejoining_in(self, commits: Commits) -> bool:
        """Returns whether a vote of its replica falls between the restart and the recovery."""
        relaunched = self.failed + self.stages.get("relaunched", math.inf)
        return len(commits) == 1 and relaunched <= commits.began <= self.closed

    def count_vote(self, vote: Vote, down: Collection[int] = ()) -> None:
        """Counts the commits of the other replicas between the failure and the recovery, unless they are `down` too."""
        commits = vote.commits
        if commits.committed and self.failed <= commits.ended and commits.began <= self.closed:
            others = len(set(vote.replicas) - {self.replica, *down})
            self.survivor_commits += others * commits.within(self.failed, self.closed)

    # Aliases for names in earlier releases.
    state_words = source_description
    repaired_after = recovery_seconds
    mark = record_stage
    survived = count_vote


CAUSES = {
    "step ended": "job step exited",
    "no start": "launch failed",
    "host lost": "node lost",
    "slow host": "straggler",
    "other weights": "diverged",
    "non-finite": "non-finite gradients",
    "link": "link failed",
    "differ": "diverged",
    "failed votes": "failed repeatedly",
}
"""Display names for the values of `Incident.cause` that do not explain themselves."""

KNOWN_CAUSES = (
    *CAUSES, LEFT_OUT, "agent lost", "head lost", "evicted", "hang", "out of memory", "failed", "exit 1", "exit 2",
    "SIGABRT", "SIGBUS", "SIGFPE", "SIGHUP", "SIGILL", "SIGINT", "SIGKILL", "SIGSEGV", "SIGTERM",
)  # fmt: skip
"""The values of `Incident.cause`, except for unusual exit codes and signals, and for ACTOR_FAILURE."""

OUTCOMES = {
    "open": "recovering",
    "healed": "recovered",
    "failed again": "failed again before making progress",
    "given up": "given up",
    "stopped": "stopped before it recovered",
    "finished": "the other replicas finished first",
    "interrupted": "interrupted by the end of the job",
    "parted": "unresolved",
}
NOT_RESUMED = ("open", "given up", "stopped", "interrupted")
"""The outcomes of an incident after which the replica has not trained again."""


class IncidentTracker:
    """Collects a run's incidents in `all`, in the order of their detection. The ledger passes it every event."""

    def __init__(self) -> None:
        self.all: list[Incident] = []
        self._earlier = 0  # the incidents of earlier jobs
        self._inherited: list[Incident] = []  # those that were unresolved when this job started
        self._job_id = ""
        self.latest: dict[int, Incident] = {}
        """The incident of each replica's last failure in the latest job."""
        self._open: dict[int, Incident] = {}
        self._failover: Incident | None = None  # the latest
        self._recent: deque[Vote] = deque(maxlen=MAX_RECENT_VOTES)
        self._charges: dict[tuple[int, Vote], Incident | None] = {}  # who pays for each failed vote of a survivor
        self._undecided: dict[int, Vote] = {}  # each replica's last vote, if it has failed
        self._uses_torchft = False
        self._expects_progress = False  # a Monarch program need not report steps
        self._injected_at: dict[int, float] = {}
        self._closed: list[Incident] = []
        """Closed incidents that still count votes: recent ones, since commits are logged late, and those of replicas
        that were given up, since the others keep training."""

    @property
    def of_job(self) -> list[Incident]:
        """The incidents of the latest job."""
        return self.all[self._earlier :]

    def add(self, before: RunState, event: Event, after: RunState, t: float, votes: Sequence[Vote]) -> None:
        """Applies an event that occurred at `t` and changed the run's state from `before` to `after`."""
        self._uses_torchft = after.uses_torchft
        self._expects_progress |= event.kind is Kind.PROGRESSED or bool(after.replicas and not after.roles)
        self._votes(votes, event)
        commit = votes[0].commits if votes else None
        if event.kind is Kind.RUN_ENDED:
            self._run_ended(event)
        elif event.kind is Kind.STOP_REQUESTED and _is_stopped_from_outside(after):
            self._withdraw_effects_of_stop(event.t)
        self._track_failover(event, t, votes)
        if event.kind is Kind.WEIGHTS:
            self._track_divergence(event, after)
        if notes.topic(event) in (notes.Topic.VOTES_FAILING, notes.Topic.VOTES_RECOVERED):
            self._track_failed_votes(event, t)
        if event.replica is None or not 0 <= event.replica < len(before.replicas):
            return
        incident = self._open.get(event.replica)
        if incident is not None and incident.cause != COMM_ABORT:
            self._advance(incident, event, t, commit)
        if event.kind is Kind.INJECTED and not event.data.get("error"):
            self._injected_at[event.replica] = t
            if event.data.get("kind") == COMM_ABORT and after.uses_torchft and incident is None:
                attempt = after.replicas[event.replica].attempt
                what = "communication with its peers was aborted"
                rank = event.data.get("rank")
                self._open_incident(Incident(event.replica, attempt, t, what, COMM_ABORT, rank=rank, injected=True))
        previous = before.replicas[event.replica]
        current = after.replicas[event.replica]
        if notes.topic(event) is notes.Topic.LEFT_OUT and incident is None:
            stages = {"detected": event.t - t}
            self._open_incident(Incident(current.id, current.attempt, t, notes.text_of(event), LEFT_OUT, stages=stages))
        recovery = Kind.PROGRESSED if self._expects_progress else Kind.RANKS_STARTED
        if event.kind is recovery or current.state is State.DONE:
            self._recover_inherited(event.replica)
        if current.failure is not None and current.failure is not previous.failure:
            self._track_failure(event, current, after, previous.since)
        if current.state in FINAL and previous.state not in FINAL:
            if incident is not None:
                incident.lacked_nodes = current.is_given_up and current.reason_code is Reason.NODES_LOST
            self._close(event.replica, *_outcome_of(current))

    def _votes(self, votes: Sequence[Vote], event: Event) -> None:
        self._recent.extend(votes)
        cutoff = event.t - MAX_COMMIT_LAG
        self._closed = [closed for closed in self._closed if closed.outcome == "given up" or closed.closed > cutoff]
        for vote in votes:
            self._settle(vote)
            recent = (*self._open.values(), *self._closed)
            down = {each.replica for each in recent if each.is_rejoining_in(vote.commits)}
            for incident in recent:
                incident.count_vote(vote, down)
        for incident in list(self._open.values()) if votes else ():
            needs_restart = incident.cause not in (COMM_ABORT, LEFT_OUT)
            if needs_restart and event.kind is not Kind.COMMITS:
                continue
            relaunched = incident.failed + incident.stages.get("relaunched", math.inf if needs_restart else 0.0)
            own = (vote.commits for vote in votes if incident.replica in vote.replicas)
            if first := next(
                (commits.began for commits in own if commits.committed and commits.began >= relaunched), None
            ):
                incident.record_stage("committed", first)
                self._close(incident.replica, "healed", "", first)
                if incident.cause == COMM_ABORT and self._injected_at.get(incident.replica) == incident.failed:
                    del self._injected_at[incident.replica]  # it has survived that, so its next failure is real

    def _settle(self, vote: Vote) -> None:
        """Charges a failed vote to the latest failure, until it is retried. A recovering replica is no survivor."""
        for replica in self._undecided.keys() & vote.replicas:
            failed = self._undecided.pop(replica)
            if vote.again or (vote.commits.first > failed.commits.first and self._is_committed(failed.commits)):
                self._refund(replica, failed)
        for replica in () if vote.commits.committed else vote.replicas:
            recent = (*self._open.values(), *self._closed)
            causes = [each for each in recent if each.failed <= vote.commits.ended <= each.closed]
            if all(each.replica != replica for each in causes):
                self._undecided[replica] = vote
                self._charge(replica, vote, max(causes, key=lambda each: each.failed, default=None))

    def _is_committed(self, failed: Commits) -> bool:
        """Returns whether a peer has committed this sync step, and with it the work of the whole quorum."""
        return any(
            vote.commits.committed and (vote.commits.quorum_id, vote.commits.last) == (failed.quorum_id, failed.last)
            for vote in self._recent
        )

    def _charge(self, replica: int, vote: Vote, incident: Incident | None) -> None:
        self._refund(replica, vote)
        self._charges[replica, vote] = incident
        if incident is not None:
            incident.survivor_lost[replica] = incident.survivor_lost.get(replica, 0) + vote.commits.lost

    def _refund(self, replica: int, vote: Vote) -> None:
        if incident := self._charges.pop((replica, vote), None):
            incident.survivor_lost[replica] -= vote.commits.lost

    def _track_failover(self, event: Event, t: float, votes: Sequence[Vote]) -> None:
        """Tracks a head failover. The incident opens when the new controller records HEAD_STARTED."""
        data = event.data
        silence = get_number(event.data, "silence")
        if event.kind is Kind.HEAD_STARTED and silence:
            self._close(HEAD, "failed again", "")
            host = str(data.get("before", ""))
            incident = Incident(HEAD, event.epoch, t - silence, f"the head on {host} was lost", "head lost", host=host)
            incident.rung = f"to {data.get('host', '?')}"
            incident.record_stage("detected", t)
            incident.record_stage("head", t + (get_number(data, "up") or 0.0))
            incident.record_stage("controller", event.t)
            self._failover = incident
            self._open_incident(incident)
        failover = self._open.get(HEAD)
        if failover is None:
            return
        # The new controller first receives the commits that the old one has not logged.
        restored = failover.failed + failover.stages["controller"]
        commits = [vote.commits for vote in votes if vote.commits.committed and vote.commits.ended >= restored]
        if event.kind is Kind.ADOPTED:
            failover.record_stage("adopted", event.t)
        elif commits:
            failover.record_stage("committed", max(restored, commits[0].began))
        elif event.kind is Kind.PROGRESS and not self._uses_torchft:
            failover.record_stage("progressed", event.t)
        has_progressed = failover.stages.keys() & {"committed", "progressed"}
        if "adopted" in failover.stages and (has_progressed or not self._expects_progress):
            self._close(HEAD, "healed", "")

    def _track_divergence(self, event: Event, after: RunState) -> None:
        """Keeps an incident open while weights differ. If the outlier is restarted, its failure is the incident
        instead."""
        divergence = after.divergence
        incident = self._open.get(WEIGHTS)
        if divergence is None:
            if incident is not None:
                incident.rung = f"{incident.what}; they are equal again at sync step {event.data['step']}"
            self._close(WEIGHTS, "healed", "")
        elif incident is not None:
            incident.what = incident.why = divergence.what
        elif event.data.get("then") != "heal":
            what = divergence.what
            self._open_incident(Incident(WEIGHTS, 0, event.t, what, "differ", outcome="parted", why=what))

    def _track_failed_votes(self, event: Event, t: float) -> None:
        if notes.topic(event) is notes.Topic.VOTES_FAILING and VOTES in self._open:
            self._open[VOTES].what = notes.text_of(event)
        elif notes.topic(event) is notes.Topic.VOTES_FAILING:
            incident = Incident(VOTES, 0, t, notes.text_of(event), "failed votes")
            incident.record_stage("detected", event.t)
            self._open_incident(incident)
        elif VOTES in self._open:
            self._open[VOTES].record_stage("committed", t)
            self._close(VOTES, "healed", "", t)

    def job_started(self, job_id: str) -> None:
        """Marks the open incidents as interrupted, until the new job recovers from them."""
        self._open.pop(WEIGHTS, None)
        for replica in list(self._open):
            self._close(replica, "interrupted", "")
        self._earlier = len(self.all)
        self._inherited = [incident for incident in self.all if incident.outcome in NOT_RESUMED]
        self._job_id = job_id
        self.latest.clear()
        self._recent.clear()
        self._charges.clear()
        self._closed.clear()

    def _recover_inherited(self, replica: int) -> None:
        """Records no stage, because the time in the queue would pass for the duration of a recovery."""
        for incident in self._inherited:
            if incident.replica in (replica, HEAD):
                incident.outcome = "healed"
                incident.why = ""
                incident.needs_job = False
                incident.recovered_in = self._job_id

    def _track_failure(self, event: Event, replica: Replica, state: RunState, since: float) -> None:
        """Opens an incident for a new failure, or updates that of a revised one. It is not older than `since`."""
        failure = replica.failure
        assert failure is not None
        known = self.latest.get(replica.id)
        if known is not None and known.failure is not None and known.failure.number == failure.number:
            if not failure.launch:  # otherwise it has the same cause, and another try has failed
                _set_cause(known, event, replica, state)
            return
        if _is_stopped_from_outside(state) and root_cause.may_follow_stop(failure) and not event.data.get("injected"):
            return
        if failure.hung and replica.id in self._open and self._open[replica.id].cause == LEFT_OUT:
            self.all.remove(self._open.pop(replica.id))
        self._close(replica.id, "failed again", "")
        injected = event.t - self._injected_at.pop(replica.id, -math.inf) < INJECTION_WINDOW
        incident = Incident(replica.id, replica.attempt, self._time_of(failure, since), "", "", injected=injected)
        _set_cause(incident, event, replica, state)
        incident.record_stage("detected", event.t)
        self.latest[replica.id] = incident
        self._open_incident(incident)

    def _time_of(self, failure: Failure, since: float) -> float:
        """A new controller counts an agent's silence from its own start. On the head's node, it began much earlier."""
        failover = self._failover
        if failover is None or failure.lost_node != failover.host:
            return failure.t
        has_reconnected = failure.t > failover.failed + failover.stages["controller"]
        return failure.t if has_reconnected else min(failure.t, max(failover.failed, since))

    def _withdraw_effects_of_stop(self, t: float) -> None:
        """Slurm's SIGTERM may end job steps and ranks before the head has got its own."""
        for replica, incident in list(self._open.items()):
            is_recent = t - incident.failed < root_cause.STOP_WINDOW
            is_effect = incident.failure is not None and root_cause.may_follow_stop(incident.failure)
            if is_recent and is_effect and not incident.injected:
                del self._open[replica], self.latest[replica]
                self.all = [other for other in self.all if other is not incident]

    def _open_incident(self, incident: Incident) -> None:
        """Opens an incident and counts the votes since its failure. Hangs are detected minutes after they begin."""
        self.all.append(incident)
        self._open[incident.replica] = incident
        if unfinished := self._undecided.pop(incident.replica, None):  # it has failed before it could retry
            self._refund(incident.replica, unfinished)
        for vote in reversed(self._recent):
            if vote.commits.ended < incident.failed - MAX_COMMIT_LAG:
                break
            incident.count_vote(vote)
            for replica in () if vote.commits.committed or vote.commits.ended < incident.failed else vote.replicas:
                if (replica, vote) in self._charges:
                    self._charge(replica, vote, None if replica == incident.replica else incident)

    def _close(self, replica: int, outcome: str, why: str, t: float = math.inf) -> None:
        """Closes a replica's open incident. Votes after `t` do not count toward it."""
        incident = self._open.pop(replica, None)
        if incident is not None:
            incident.outcome = outcome
            incident.why = why
            incident.closed = t
            if t < math.inf or outcome == "given up":
                self._closed.append(incident)

    def _run_ended(self, event: Event) -> None:
        head = self._open.get(HEAD)
        if head is not None and "adopted" in head.stages:
            self._close(HEAD, "healed", "")  # the run ended before the next commit, or never commits
        self._open.pop(WEIGHTS, None)
        for replica in list(self._open):
            self._close(replica, "interrupted", str(event.data.get("why", "")))
        for incident in self.latest.values():
            incident.needs_job = incident.outcome in NOT_RESUMED and event.data.get("code") == EXIT_TRY_AGAIN

    def _advance(self, incident: Incident, event: Event, t: float, commit: Commits | None) -> None:
        kind = event.kind
        data = event.data
        if kind is Kind.HOST_REPLACED:
            incident.rung = SPARE if data.get("bad") != data.get("spare") else ""  # equal if its own node returned
        elif kind is Kind.STEP_LAUNCHED:
            incident.rung = SPARE if incident.rung == SPARE else BY_STEP
        elif kind is Kind.RANKS_STARTED and incident.relaunched_attempt is None:
            incident.relaunched_attempt = data.get("attempt")
            incident.rung = incident.rung or (IN_PLACE if data.get("rung") == IN_PLACE else "")
            incident.record_stage("relaunched", t)
            if data.get("recovered") or not self._expects_progress:  # the processes of a mesh need not report progress
                self._close(incident.replica, "healed", "")
        if incident.relaunched_attempt is None or data.get("attempt") != incident.relaunched_attempt:
            return
        if kind is Kind.PHASE and data.get("phase") in ("imported", "joined", *RESUMED):
            incident.record_stage("healed" if data["phase"] in RESUMED else str(data["phase"]), t)
            if data.get("source"):  # the last source wins: outdated state from the keeper is replaced by a peer's
                incident.source = str(data["source"])
                incident.source_step = data.get("source_step")
        elif kind is Kind.QUORUM:
            incident.record_stage("joined", t)
        elif commit is not None and commit.committed:
            incident.record_stage("committed", t)
            self._close(incident.replica, "healed", "", t)
        elif kind is Kind.PROGRESSED:
            incident.source = incident.source or str(data.get("source") or "")
            incident.record_stage("progressed", t)
            if "joined" not in incident.stages:  # without a quorum there will be no commit
                self._close(incident.replica, "healed", "")


def _is_stopped_from_outside(state: RunState) -> bool:
    return bool(state.stop) and not state.giving_up


def _set_cause(incident: Incident, event: Event, replica: Replica, state: RunState) -> None:
    failure = replica.failure
    assert failure is not None
    incident.consequence = failure.consequence
    incident.explanation = with_node_names(failure.explanation, state.nodes)
    is_same_cause = incident.failure is not None and incident.failure.what == failure.what
    incident.failure = failure
    if is_same_cause:
        return
    incident.what = with_node_names(failure.what, state.nodes)
    incident.cause = root_cause.NODE_LOST if state.is_mesh and failure.lost_node else failure.category
    incident.role = role_of(state.roles, replica.id)
    if incident.role and failure.what.startswith(ACTOR_FAILED):  # no process has exited
        incident.cause = ACTOR_FAILURE
    incident.rank = failure.rank
    incident.host = _failed_node(event, replica, state)
    is_injected = event.data.get("injected") is True and not event.data.get("requested")
    incident.injected = incident.injected or is_injected
    incident.log = failure.log
    incident.traceback = failure.traceback


def _failed_node(event: Event, replica: Replica, state: RunState) -> str:
    """Returns the node of a replica's new failure, under the name that an administrator would drain, or ""."""
    assert replica.failure is not None
    host = replica.failure.host or str(event.data.get("node", ""))
    if event.kind is Kind.STEP_ENDING and not replica.failure.launch:
        host = next((name for name, slow in state.slow.items() if slow.until is None and name in replica.hosts), "")
    elif not host and len(replica.hosts) == 1 and not replica.failure.launch:
        host = state.nodes.get(replica.hosts[0], "")
    return state.nodes.get(host, host)


def _outcome_of(replica: Replica) -> tuple[str, str]:
    if replica.state is State.FAILED:
        return "given up", replica.why
    if replica.state is State.DONE:
        return "healed", ""
    return ("finished" if replica.reason_code is Reason.PEERS_FINISHED else "stopped"), replica.why


@dataclass(frozen=True, eq=False)
class Vote:
    """One or more consecutive sync steps that `replicas` tried to commit. The replicas share this object.

    `again` marks a retry of the previous vote's uncommitted work.
    """

    replicas: tuple[int, ...]
    commits: Commits
    again: bool = False
