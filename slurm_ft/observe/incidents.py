"""An incident and its recovery timeline. incident_tracker.py derives them from a run's events.

An incident is a replica that has failed or was left out, a head failover, diverged weights, a series of failed votes
or a rise of the loss.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, field

from slurm_ft.core.commits import Commits
from slurm_ft.core.roles import with_role
from slurm_ft.core.state import Failure
from slurm_ft.observe.event_text import RESTART_LEVELS, describe_source

HEAD = -1
"""The value of `Incident.replica` for a head failover."""
WEIGHTS = -2
"""The value of `Incident.replica` when weights diverged and no replica was restarted for it."""
VOTES = -3
"""The value of `Incident.replica` when commit votes failed repeatedly."""
LOSS = -4
"""The value of `Incident.replica` when the loss has risen."""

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
JOB_LOST = "job lost"
"""The replica's joined job was killed or cut off. Nothing is known against its nodes."""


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
    "loss rose": "rose",
}
"""Display names for the values of `Incident.cause` that do not explain themselves."""

KNOWN_CAUSES = (
    *CAUSES, LEFT_OUT, "agent lost", "head lost", "evicted", "hang", "out of memory", "failed", "exit 1", "exit 2",
    "SIGABRT", "SIGBUS", "SIGFPE", "SIGHUP", "SIGILL", "SIGINT", "SIGKILL", "SIGSEGV", "SIGTERM",
)  # fmt: skip
"""The values of `Incident.cause`, except for unusual exit codes and signals, and for ACTOR_FAILURE and JOB_LOST."""

OUTCOMES = {
    "open": "recovering",
    "healed": "recovered",
    "failed again": "failed again before making progress",
    "given up": "given up",
    "stopped": "stopped before it recovered",
    "finished": "the other replicas finished first",
    "interrupted": "interrupted by the end of the job",
    "parted": "unresolved",
    "rolled back": "rolled back",
    "dismissed": "dismissed",
}
NOT_RESUMED = ("open", "given up", "stopped", "interrupted")
"""The outcomes of an incident after which the replica has not trained again."""


@dataclass(frozen=True, eq=False)
class Vote:
    """One or more consecutive sync steps that `replicas` tried to commit. The replicas share this object.

    `again` marks a retry of the previous vote's uncommitted work.
    """

    replicas: tuple[int, ...]
    commits: Commits
    again: bool = False


@dataclass
class Incident:
    """One failure and the recovery from it.

    Attributes:
        replica: The replica that failed; -1 for a head failover, -2 for diverged weights, -3 for failed votes,
            -4 for a rise of the loss.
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
        restart_level: `in place`, `by step` (in a new job step) or `spare`; for a failover, `to NODE`. Empty before the
            restart.
        outcome: `open`, `healed` (recovered), `failed again`, `given up`, `stopped`, `finished` (the other replicas
            finished first), `interrupted` (the job ended), `parted` (the weights still differ, or the loss is still
            high), `rolled back` or `dismissed`.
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
        is_parked: Whether it is open, and the replica waits for a node.
        is_stranded: Whether it is parked for nodes that will not return, so that the run continues without it.
        is_vacant: Whether it is parked without any nodes, and waits for a job to join.
        new_job: The ID of the joined job whose nodes the replica has got for its restart, if any.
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
    restart_level: str = ""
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
    is_parked: bool = False
    is_stranded: bool = False
    is_vacant: bool = False
    new_job: str = ""

    @property
    def label(self) -> str:
        """Identifies what failed: `2-0` (replica 2, rank 0), `2`, `2 (trainers)`, or a word such as `head`."""
        if self.replica < 0:
            return {HEAD: "head", WEIGHTS: "weights", VOTES: "votes", LOSS: "loss"}[self.replica]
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
    def restart_description(self) -> str:
        """The restart level, for display."""
        if self.new_job:
            return f"in job {self.new_job}"
        return RESTART_LEVELS.get(self.restart_level, self.restart_level)

    @property
    def cause_description(self) -> str:
        """The cause, for display."""
        return CAUSES.get(self.cause, self.cause)

    @property
    def outcome_description(self) -> str:
        """The outcome, for display."""
        if self.recovered_in:
            return f"recovered in a later job (ID {self.recovered_in})"
        if self.is_stranded:
            return "cannot return in this job for lack of a node"
        if self.is_parked:
            return "waiting for a job to join" if self.is_vacant else "waiting for a node"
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
        overlaps = self.failed <= commits.ended and commits.began <= self.closed
        if commits.committed and overlaps:
            others = len(set(vote.replicas) - {self.replica, *down})
            self.survivor_commits += others * commits.within(self.failed, self.closed)
