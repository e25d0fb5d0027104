"""What is known of a run and of each of its replicas, as the events tell it (see transitions.py).

Times are in seconds since the epoch.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from enum import StrEnum
from typing import Any

from slurm_ft.core import repeated_failures, saves
from slurm_ft.core.checkpoints import Writes
from slurm_ft.core.events import fast_replace
from slurm_ft.core.reasons import Reason
from slurm_ft.errors import EXIT_DONE, EXIT_PERMANENT


class State(StrEnum):
    """The states of a replica. What leads from one to the next is in transitions.py."""

    PENDING = "PENDING"  # no step; one is started as soon as it is due
    PARKED = "PARKED"  # a host of it is gone and there is no spare: it waits for the host, the run goes on without it
    LAUNCHING = "LAUNCHING"  # its step was started, its agents have not all reported
    READY = "READY"  # all agents wait for the word to start the ranks
    RUNNING = "RUNNING"  # ranks run, none has committed a step or reported progress
    TRAINING = "TRAINING"  # ranks run and have shown that they get on
    BROKEN = "BROKEN"  # a rank failed; the others have not been told yet
    CLEARING = "CLEARING"  # the agents end what is left of the attempt
    LOST = "LOST"  # an agent, or the step itself, is gone; the rest of the step must go too
    FINISHED = "FINISHED"  # all ranks ended well; the step is still there
    ENDING = "ENDING"  # the step is being ended; `then` says what the replica is after that
    DONE = "DONE"
    FAILED = "FAILED"
    STOPPED = "STOPPED"


FINAL = frozenset({State.DONE, State.FAILED, State.STOPPED})
RANKS_RUN = frozenset({State.RUNNING, State.TRAINING})
STEP_EXISTS = frozenset(State) - FINAL - {State.PENDING, State.PARKED}

ASSUME_PROGRESS_AFTER = 600.0
"""Seconds after which a program that reports nothing is taken to have got on."""

CHECKPOINT, TRAIN = "checkpoint", "train"
"""The phases of a rank that writes one, and of one that trains; see slurm_ft.train.progress."""

IN_PLACE = "in place"
BY_STEP = "by step"
SPARE = "spare"
FREE = "free"
"""A restart during an outage, which counts against no budget."""


@dataclass(frozen=True)
class Failure:
    """The first failure of an attempt: what people are told, not what it caused elsewhere.

    `parted`: its weights were not those of its peers, so what is kept of them is worth nothing.
    `cause` is its class in known_errors.py, if it has one.
    """

    t: float
    what: str
    host: str = ""
    rank: int | None = None
    attempt: int = 0
    log: str = ""
    traceback: str = ""
    launch: bool = False
    hung: bool = False
    unhealthy: bool = False
    diverged: bool = False
    cause: str = ""


@dataclass(frozen=True)
class Outage:
    """A series of infrastructure failures of one replica without progress in between. `step` is the training step of
    the latest one."""

    first: float
    last: float
    failures: int = 1
    step: int | None = None

    @property
    def seconds(self) -> float:
        return self.last - self.first


@dataclass(frozen=True)
class Replica:
    """All that is known of one replica.

    `attempt` counts the starts of its ranks and `step` those of its step, both from 1, 0 before the first. `step_name`
    is how Slurm calls the step, where it stood by on a spare before.
    `agents` maps the index of each reported host to the port it offers for the next attempt.
    `restarts` keeps the time and rung of every repair. `streak` counts failures since the last progress.
    `furthest` is the highest training step that any attempt has reached.
    `due` is when a repair that had to wait may begin. `committed` is the newest step that this attempt committed,
    and `phases` what each of its ranks said last that it does.
    `suspects` are the hosts whose agents fell silent, or did not report when the last step was started.
    `unreachable` maps the hosts of this step that do not answer to the time of their last heartbeat.
    `untested` are spares whose agents have not reported yet. `trials` maps the spares that were taken on suspicion to
    the time of the swap.
    `deaths` keeps when a step of it died by itself, and on which host.
    `unanswered` counts launches in a row that failed because Slurm did not answer; the next is due at `launch_at`.
    """

    id: int
    hosts: tuple[str, ...]
    ranks_per_host: int = 1
    state: State = State.PENDING
    since: float = 0.0
    attempt: int = 0
    step: int = 0
    pid: int | None = None
    step_name: str = ""
    agents: Mapping[int, int] = field(default_factory=dict)
    addresses: Mapping[int, str] = field(default_factory=dict)
    done_ranks: frozenset[int] = frozenset()
    then: State = State.PENDING
    restarts: tuple[tuple[float, str], ...] = ()
    streak: int = 0
    failure: Failure | None = None
    first_failure: Failure | None = None
    ever_joined: bool = False
    progressed: float = 0.0
    furthest: int | None = None
    committed: int | None = None
    phases: Mapping[int, str] = field(default_factory=dict)
    suspects: tuple[str, ...] = ()
    deaths: tuple[tuple[float, str], ...] = ()
    due: float = 0.0
    unanswered: int = 0
    launch_at: float = 0.0
    why: str = ""
    reason_code: Reason = Reason.OTHER
    unreachable: Mapping[str, float] = field(default_factory=dict)
    untested: tuple[str, ...] = ()
    trials: Mapping[str, float] = field(default_factory=dict)
    outage: Outage | None = None

    @property
    def ranks(self) -> int:
        return len(self.hosts) * self.ranks_per_host

    @property
    def writing(self) -> bool:
        """Did a rank say that it writes a checkpoint, and not yet that it does something else?"""
        return CHECKPOINT in self.phases.values()

    @property
    def complete(self) -> bool:
        return len(self.agents) == len(self.hosts)

    def to(self, state: State, t: float, **changes: Any) -> Replica:
        return replace(self, state=state, since=t, **changes)


@dataclass(frozen=True)
class LostHost:
    """A host in whose place a spare stands: when it was lost, and why. It is not used until it works again.

    `away`: nothing was heard of it. Where a replica failed again and again on a host that answers, that it answers
    is no reason to use it again; and a program that fails everywhere would never run out of spares.
    `suspected_of` is the failure for which it was replaced on suspicion. If that recurs, it is a spare again.
    """

    t: float
    why: str
    away: bool = True
    suspected_of: repeated_failures.PastFailure | None = None


@dataclass(frozen=True)
class Straggler:
    """A host that is slower than its peers `since` then, and was it `until` it had caught up or was replaced. `what`
    says how much, and what it costs the others (slow.py)."""

    since: float
    what: str
    until: float | None = None

    @property
    def description(self) -> str:
        begun, ended = (f"{datetime.fromtimestamp(t):%H:%M:%S}" for t in (self.since, self.until or 0.0))
        return f"since {begun} {self.what}" if self.until is None else f"from {begun} to {ended} {self.what}"


RankId = tuple[int, int]
"""A replica and a rank of it."""


@dataclass(frozen=True)
class Divergence:
    """Weights that differ: at `step` they did, and last were equal at `equal_at` (None: never seen so).

    `odd` are the ranks whose weights are other than those of most, or where there is no such majority (`clear` is
    False) all that were compared; nobody when all are equal again. `within`: ranks of one replica differ that should
    not. `what` says it in words (divergence.py).
    """

    step: int
    odd: tuple[RankId, ...]
    clear: bool
    within: bool
    equal_at: int | None = None
    what: str = ""

    @property
    def replicas(self) -> tuple[int, ...]:
        return tuple(sorted({replica for replica, _ in self.odd}))

    def covers(self, other: Divergence) -> bool:
        """Does this say all that another finding says? Ranks that train apart do so in each replica."""
        apart = self.within and not self.clear and other.within
        return apart or (set(other.odd) <= set(self.odd) and (self.clear or not other.clear))


@dataclass(frozen=True)
class RunState:
    """The state of a run, as its events tell it. `collective` means that a torchft quorum was seen.

    `save` is the one that is going on. `left` are the replicas whose ranks ended well after they were asked to
    save because the run stops: they were told to leave, and have not finished. `marks` are the last failures.
    `lost` are the hosts that were replaced or are waited for; one that has returned is a spare.
    `separate`: replicas were seen to train without torchft, each for itself.
    `parted`: their weights differ where they must be equal. `slow` are the hosts that are slower than their peers, or
    were it.
    `trained`: a replica has made progress, in this job or an earlier one. `removed` are the hosts that Slurm has taken
    out of the job, and `faulty` those that had a hardware error or were found bad in an earlier job.
    `late_writers` were in the phase CHECKPOINT when the first replica finished.
    `giving_up`: the stop is our own decision. `quorum_lowered`: the Lighthouse no longer waits for `min_replicas`.
    `broken_off` is a checkpoint that was not written to its end, and since then none was: the replica that
    failed in it, and the step that it had committed.
    """

    replicas: tuple[Replica, ...] = ()
    started: float = 0.0
    stop: str = ""
    stop_code: int = EXIT_DONE
    stop_reason: Reason = Reason.OTHER
    collective: bool = False
    first_done: float | None = None
    ended: int | None = None
    spares: tuple[str, ...] = ()
    lost: Mapping[str, LostHost] = field(default_factory=dict)
    unhealthy: Mapping[str, str] = field(default_factory=dict)
    save: saves.Save | None = None
    left: frozenset[int] = frozenset()
    marks: tuple[repeated_failures.PastFailure, ...] = ()
    broken_off: tuple[int, int] | None = None
    separate: bool = False
    divergence: Divergence | None = None
    slow: Mapping[str, Straggler] = field(default_factory=dict)
    writes: Writes = field(default_factory=Writes)
    trained: bool = False
    removed: frozenset[str] = frozenset()
    faulty: frozenset[str] = frozenset()
    giving_up: bool = False
    quorum_lowered: bool = False
    late_writers: frozenset[int] = frozenset()

    @property
    def bad_hosts(self) -> frozenset[str]:
        """The hosts that later jobs of the run should avoid."""
        replaced = (
            host
            for host, lost in self.lost.items()
            if not lost.away and (lost.suspected_of is None or self.ended != EXIT_PERMANENT)
        )
        return self.faulty.union(self.unhealthy, replaced)

    @property
    def good_spare(self) -> str:
        """The first spare that has not been found bad, or ''."""
        return next((host for host in self.spares if host not in self.faulty), "")

    def has_overcome(self, mark: repeated_failures.PastFailure) -> bool:
        """Returns whether the replica has trained past the step at which it failed."""
        replica = self.replicas[mark.replica]
        if mark.step is None:
            return replica.progressed > mark.t
        return replica.furthest is not None and replica.furthest > mark.step

    @property
    def running(self) -> dict[int, int]:
        """The attempts of the replicas whose ranks run."""
        return {r.id: r.attempt for r in self.replicas if r.state in RANKS_RUN}

    def is_writing(self, replica: Replica) -> bool:
        """Returns whether the replica has begun a checkpoint and not finished it."""
        return replica.state in RANKS_RUN and bool(self.writes.active({replica.id: replica.attempt}))

    def with_replica(self, replica: Replica) -> RunState:
        return fast_replace(self, replicas=(*self.replicas[: replica.id], replica, *self.replicas[replica.id + 1 :]))
