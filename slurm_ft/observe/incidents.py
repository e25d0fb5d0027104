"""Part of a split module."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from slurm_ft.core.commits import Commits
from slurm_ft.core.events import Event, Kind, get_number
from slurm_ft.core.progress import LONGEST_INTERVAL
from slurm_ft.core.reasons import Reason
from slurm_ft.core.state import BY_STEP, FINAL, IN_PLACE, SPARE, Replica, RunState, State
from slurm_ft.core.transitions import NODE_FAILURE
from slurm_ft.observe.event_text import describe_source

HEAD = -1
"""Stands for a replica's number in the incident of a head that was lost."""
WEIGHTS = -2
"""The same where weights differ that must be equal, and nobody was restarted for it."""

FAILOVER_STAGES = ("head", "controller", "adopted")
STAGES = ("detected", *FAILOVER_STAGES, "relaunched", "imported", "joined", "healed", "committed", "progressed")
"""The parts of a repair, in their order. Those of a lost head: another one is there, its controller writes, all
agents obey it; then the first commit counts. `progressed` stands in for `committed` where nothing commits."""

STRUCK_SECONDS = 600.0
"""A failure this soon after a fault on purpose is taken for its effect."""

REMEMBERED = 20_000
"""Votes that are kept for a failure that shows late: of 8 replicas with 8 a second each, those of five minutes."""

TOLD_WITHIN = 2 * LONGEST_INTERVAL
"""Seconds after an incident in which survivors tell what they did meanwhile."""


@dataclass
class Incident:
    """One failure. `stages` holds seconds since `failed`; `outcome` is a word of OUTCOMES."""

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
    """Where the restarted ranks got their state: live, snapshot, peer, disk or none. Empty when they did not say."""
    source_step: int | None = None
    survivor_commits: int = 0
    survivor_lost: dict[int, int] = field(default_factory=dict)
    closed: float = math.inf

    @property
    def label(self) -> str:
        """The replica and, where one rank failed, that rank: `2-0`."""
        if self.replica < 0:
            return "head" if self.replica == HEAD else "weights"
        return str(self.replica) if self.rank is None else f"{self.replica}-{self.rank}"

    @property
    def state_words(self) -> str:
        """Where its state came from, in words; empty when that was not said."""
        return describe_source({"source": self.source, "source_step": self.source_step}) if self.source else ""

    @property
    def lost(self) -> int:
        """The most training steps that any one survivor had to throw away."""
        return max(self.survivor_lost.values(), default=0)

    @property
    def repaired_after(self) -> float | None:
        """Seconds until the first commit after it, or until the first progress where nothing commits."""
        return self.stages.get("committed", self.stages.get("progressed"))

    def mark(self, stage: str, t: float) -> None:
        self.stages.setdefault(stage, max(0.0, t - self.failed))

    def survived(self, vote: Vote) -> None:
        """Count what other replicas did between the failure and its repair."""
        told = vote.commits
        if told.ended < self.failed or told.began > self.closed:
            return
        others = [replica for replica in vote.replicas if replica != self.replica]
        if told.committed:
            self.survivor_commits += len(others) * told.within(self.failed, self.closed)
        for replica in others if vote.again or not told.committed else ():
            lost = self.survivor_lost.get(replica, 0) - (told.lost if vote.again else 0)
            self.survivor_lost[replica] = max(0, lost + (0 if told.committed else told.lost))


OUTCOMES = {
    "open": "not repaired yet",
    "healed": "repaired",
    "failed again": "failed again before it got on",
    "given up": "given up",
    "stopped": "stopped before it was repaired",
    "finished": "finished by its peers",
    "interrupted": "cut short: the job ended",
    "parted": "not repaired",
}


class IncidentTracker:
    """All incidents of a run, in the order of their failures. Fed by the ledger, one event at a time."""

    def __init__(self) -> None:
        self.all: list[Incident] = []
        self._open: dict[int, Incident] = {}
        self._recent: deque[Vote] = deque(maxlen=REMEMBERED)
        self._collective = False
        self._struck: dict[int, float] = {}
        self._closed: list[Incident] = []
        """Of replicas that were given up: the others train on without them. And those of which survivors may still tell
        what they did meanwhile."""

    def add(self, before: RunState, event: Event, after: RunState, t: float, votes: Sequence[Vote]) -> None:
        """Take in an event that happened at `t` and led from one state to the other."""
        self._collective = after.collective
        self._votes(votes, event)
        commit = votes[0].commits if votes else None
        if event.kind is Kind.RUN_ENDED:
            self._run_ended(event)
        self._follow_head(event, t, commit)
        if event.kind is Kind.WEIGHTS:
            self._weights(event, after)
        if event.replica is None or not 0 <= event.replica < len(before.replicas):
            return
        incident = self._open.get(event.replica)
        if incident is not None:
            self._advance(incident, event, t, commit)
        if event.kind is Kind.INJECTED and not event.data.get("error"):
            self._struck[event.replica] = t
        was, now = before.replicas[event.replica], after.replicas[event.replica]
        if now.failure is not None and now.failure is not was.failure:
            self._begin(event, now)
        elif now.state in FINAL and was.state not in FINAL:
            self._close(event.replica, *_how_it_ended(now))

    def _votes(self, votes: Sequence[Vote], event: Event) -> None:
        self._recent.extend(votes)
        old = event.t - TOLD_WITHIN
        self._closed = [one for one in self._closed if one.outcome == "given up" or one.closed > old]
        for incident in (*self._open.values(), *self._closed):
            for vote in votes:
                incident.survived(vote)
        for incident in list(self._open.values()) if event.kind is Kind.COMMITS else ():
            begun = incident.failed + incident.stages.get("relaunched", math.inf)
            mine = (vote.commits for vote in votes if incident.replica in vote.replicas)
            if first := next((told.began for told in mine if told.committed and told.began >= begun), None):
                incident.mark("committed", first)
                self._close(incident.replica, "healed", "", first)

    def _follow_head(self, event: Event, t: float, commit: Commits | None) -> None:
        """The incident of a head that was lost: it begins when its successor's controller says so."""
        data, silence = event.data, get_number(event.data, "silence")
        if event.kind is Kind.HEAD_STARTED and silence:
            self._close(HEAD, "failed again", "")
            host = str(data.get("before", ""))
            incident = Incident(
                HEAD, event.epoch, t - silence, f"the head host {host} was lost", "head lost", host=host
            )
            incident.rung = f"to {data.get('host', '?')}"
            incident.mark("detected", t)
            incident.mark("head", t + (get_number(data, "up") or 0.0))
            incident.mark("controller", event.t)
            self._open_now(incident)
        open_one = self._open.get(HEAD)
        if open_one is None:
            return
        if event.kind is Kind.ADOPTED:
            open_one.mark("adopted", event.t)
        elif commit is not None and commit.committed:
            open_one.mark("committed", commit.began)
        elif event.kind is Kind.PROGRESS and not self._collective:
            open_one.mark("progressed", event.t)
        if "adopted" in open_one.stages and open_one.stages.keys() & {"committed", "progressed"}:
            self._close(HEAD, "healed", "")

    def _weights(self, event: Event, after: RunState) -> None:
        """Weights that differ stay an incident until they are equal again. Where the odd replica is restarted for it,
        that is the incident."""
        parted = after.divergence
        known = self._open.get(WEIGHTS)
        if parted is None:
            if known is not None:
                known.rung = f"{known.what}; they are equal again at step {event.data['step']}"
            self._close(WEIGHTS, "healed", "")
        elif known is not None:
            known.what = known.why = parted.what
        elif event.data.get("then") != "heal":
            what = parted.what
            self._open_now(Incident(WEIGHTS, 0, event.t, what, "differ", outcome="parted", why=what))

    def session_ended(self, t: float) -> None:
        """A new session begins: what was open in the last one was cut short."""
        self._open.pop(WEIGHTS, None)
        for replica in list(self._open):
            self._close(replica, "interrupted", "")
        self._recent.clear()
        self._closed.clear()

    def _begin(self, event: Event, replica: Replica) -> None:
        self._close(replica.id, "failed again", "")
        failure = replica.failure
        assert failure is not None
        struck = event.t - self._struck.pop(replica.id, -math.inf) < STRUCK_SECONDS  # the first failure since
        incident = Incident(
            replica=replica.id,
            attempt=replica.attempt,
            failed=failure.t,
            what=failure.what,
            cause=_cause(event, failure.launch),
            rank=failure.rank if event.kind is Kind.RANK_FAILED else None,
            host=failure.host,
            injected=event.data.get("injected") is True or struck,
            log=failure.log,
            traceback=failure.traceback,
        )
        incident.mark("detected", event.t)
        self._open_now(incident)

    def _open_now(self, incident: Incident) -> None:
        """A hang shows minutes after it began: what the others did meanwhile is part of the incident."""
        self.all.append(incident)
        self._open[incident.replica] = incident
        for vote in reversed(self._recent):
            if vote.commits.ended < incident.failed - TOLD_WITHIN:
                break
            incident.survived(vote)

    def _close(self, replica: int, outcome: str, why: str, t: float = math.inf) -> None:
        """An incident is over, at `t` where that is known: what survivors do after that is no part of it."""
        incident = self._open.pop(replica, None)
        if incident is not None:
            incident.outcome, incident.why, incident.closed = outcome, why, t
            if t < math.inf or outcome == "given up":
                self._closed.append(incident)

    def _run_ended(self, event: Event) -> None:
        head = self._open.get(HEAD)
        if head is not None and "adopted" in head.stages:
            self._close(HEAD, "healed", "")  # nothing was committed after it, or nothing ever is
        self._open.pop(WEIGHTS, None)
        for replica in list(self._open):
            self._close(replica, "interrupted", str(event.data.get("why", "")))

    def _advance(self, incident: Incident, event: Event, t: float, commit: Commits | None) -> None:
        kind, data = event.kind, event.data
        lost = _lost_host(event)
        if lost and incident.rank is not None and incident.relaunched_attempt is None:
            # A rank on another host was the first to notice.
            incident.rank, incident.host, incident.cause, incident.what = None, lost, "host lost", f"{lost} was lost"
        if kind is Kind.HOST_REPLACED:
            incident.rung = SPARE if data.get("bad") != data.get("spare") else ""  # its own host is back
        elif kind is Kind.STEP_LAUNCHED:
            incident.rung = SPARE if incident.rung == SPARE else BY_STEP
        elif kind is Kind.RANKS_STARTED and incident.relaunched_attempt is None:
            incident.relaunched_attempt = data.get("attempt")
            incident.rung = incident.rung or (IN_PLACE if data.get("rung") == IN_PLACE else "")
            incident.mark("relaunched", t)
        if incident.relaunched_attempt is None or data.get("attempt") != incident.relaunched_attempt:
            return
        if kind is Kind.PHASE and data.get("phase") in ("imported", "joined", "healed"):
            incident.mark(str(data["phase"]), t)
            if data.get("source"):  # the last word counts: a kept state that peers have passed is healed once more
                incident.source, incident.source_step = str(data["source"]), data.get("source_step")
        elif kind is Kind.QUORUM:
            incident.mark("joined", t)
        elif commit is not None and commit.committed:
            incident.mark("committed", t)
            self._close(incident.replica, "healed", "", t)
        elif kind is Kind.PROGRESSED:
            incident.source = incident.source or str(data.get("source") or "")
            incident.mark("progressed", t)
            if "joined" not in incident.stages:  # without a quorum there will be no commit
                self._close(incident.replica, "healed", "")


def _lost_host(event: Event) -> str:
    """The host that this event says is gone, or ''."""
    if event.kind is Kind.AGENT_LOST:
        return str(event.data.get("host", ""))
    if event.kind is Kind.PARKED:
        return str(next(iter(event.data.get("hosts", ())), ""))
    found = NODE_FAILURE.search(str(event.data.get("what", ""))) if event.kind is Kind.STEP_EXITED else None
    return found[1] if found else ""


def _how_it_ended(replica: Replica) -> tuple[str, str]:
    if replica.state is State.FAILED:
        return "given up", replica.why
    if replica.state is State.DONE:
        return "healed", ""
    return ("finished" if replica.reason_code is Reason.PEERS_FINISHED else "stopped"), replica.why


def _cause(event: Event, launch: bool) -> str:
    """Two or three words: the signal, the exit code, or what was lost."""
    data: Any = event.data
    if event.kind is Kind.AGENT_LOST:
        return "agent lost"
    if event.kind is Kind.STEP_EXITED:
        return "step ended"
    if event.kind is Kind.STEP_ENDING:
        return "no start" if launch else "slow host"
    if data.get("hung"):
        return "hang"
    if data.get("parted"):
        return "other weights"
    if data.get("oom"):
        return "out of memory"
    if data.get("signal"):
        return str(data["signal"])
    return "failed" if data.get("code") is None else f"exit {data['code']}"


@dataclass(frozen=True, eq=False)
class Vote:
    """Steps that torchft tried to commit, as these replicas saw it; each has this very object. `again`: the work of the
    one before, which was not committed, once more."""

    replicas: tuple[int, ...]
    commits: Commits
    again: bool = False
