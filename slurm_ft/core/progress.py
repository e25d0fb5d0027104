"""What is known of the training: the last word of each replica, which of it to record, `state.json`, and the loss.

The controller keeps it up to date as it hears; readers have it from the events (`RunProgress.replay`).
A commit is always recorded (the ledger); progress of a step only as a sample now and then, and once more when an
attempt ends. `state.json` is for readers that do not want to fold the event log.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from slurm_ft.core.commits import Commits, from_record
from slurm_ft.core.events import Event, Kind, get_float, get_int, get_number, occurred_at
from slurm_ft.core.state import FINAL, Replica, RunState, State

SAMPLE_INTERVAL = 5.0
"""Seconds between two recorded samples of a replica's progress, where much happens."""
PROGRESS_EVENTS = (Kind.COMMIT, Kind.COMMITS, Kind.PROGRESS)
LONGEST_INTERVAL = 60.0
MIN_RECORDED_AGE = 0.5
"""Seconds that a sample may be late: one that hangs has made its last progress long before that is recorded."""


def record_interval(least: float, calm: float) -> float:
    """Seconds between two records of a training that goes well, for `calm` seconds by now: the log of a month is to be
    read in a second, and what came just before a failure is to be known well."""
    return min(LONGEST_INTERVAL, max(least, calm / 4))


class CommittedSteps:
    """How many different steps were committed. A replica that fell back commits some of them again.

    Kept as ranges, which are as many as its repairs, whatever the length of a run.
    """

    def __init__(self) -> None:
        self._ranges: list[range] = []

    def add(self, first: int, last: int | None = None) -> None:
        """Step `first`, or all from there to `last`."""
        start, stop = first, (first if last is None else last) + 1
        if len(self._ranges) == 1 and self._ranges[0].start <= start <= self._ranges[0].stop:  # as good as always
            self._ranges = [range(self._ranges[0].start, max(stop, self._ranges[0].stop))]
            return
        apart = []
        for known in self._ranges:
            if known.start <= stop and start <= known.stop:
                start, stop = min(start, known.start), max(stop, known.stop)
            else:
                apart.append(known)
        self._ranges = [*apart, range(start, stop)]

    def __len__(self) -> int:
        return sum(map(len, self._ranges))


@dataclass
class ReplicaProgress:
    """What is known of one replica's training."""

    attempt: int = 0
    step: int | None = None
    loss: float | None = None
    tokens: int | None = None
    member: str | None = None  # how torchft's quorums call this attempt
    quorum_id: int | None = None
    timeouts: dict[str, float] = field(default_factory=dict)
    committed: CommittedSteps = field(default_factory=CommittedSteps)
    votes: dict[int, int] = field(default_factory=dict)
    """How many steps each attempt has voted on."""
    made_at: float = 0.0
    """When its last step was reported."""
    recorded_at: float = float("-inf")
    unrecorded: bool = False
    optimizer_steps: dict[int, int] = field(default_factory=dict)
    """Each host's count in this attempt. From heartbeats, so only the controller knows it."""
    optimizer_moves: int = 0
    """How often one of these counts was seen to rise."""

    @property
    def reports(self) -> bool:
        """Whether the program calls report() or commits through torchft."""
        return bool(self.step or self.votes)


@dataclass
class RunProgress:
    """What is known of each replica."""

    replicas: dict[int, ReplicaProgress] = field(default_factory=dict)
    stalls: dict[int | None, Event] = field(default_factory=dict)
    """The note on each stall that is not over, by replica; None stands for the whole run."""

    def of(self, replica: int) -> ReplicaProgress:
        if replica not in self.replicas:
            self.replicas[replica] = ReplicaProgress()
        return self.replicas[replica]

    def replay(self, event: Event) -> None:
        """Take in what was recorded. Fields may be missing or odd."""
        self._replay_stall(event)
        if event.kind is Kind.COMMITS:
            for replicas, item in from_record(event):
                for replica in replicas:
                    self.commits(replica, item)
        if event.replica is None:
            return
        known, data = self.of(event.replica), event.data
        match event.kind:
            case Kind.RANKS_STARTED:
                self.started(event.replica, get_int(data, "attempt") or 0)
            case Kind.PROGRESS:
                self.progress(event.replica, data, occurred_at(event))
            case Kind.COMMIT:
                self.commit(event.replica, data, occurred_at(event))
            case Kind.QUORUM:
                known.quorum_id = get_int(data, "quorum_id")
            case Kind.MEMBER if data.get("attempt") == known.attempt:
                self.joined(event.replica, data)
            case Kind.SURVIVORS_TOLD if not data.get("may_return"):
                known.member = None

    def _replay_stall(self, event: Event) -> None:
        if event.kind is Kind.NOTE and event.data.get("still"):
            self.stalls[event.replica] = event
        elif event.kind is Kind.NOTE and "still" in event.data:
            self.stalls.pop(event.replica, None)
        elif None in self.stalls and "age" not in self.stalls[None].data and event.kind in PROGRESS_EVENTS:
            del self.stalls[None]  # earlier releases recorded neither the start nor the end of a stall

    def optimizer_stepped(self, replica: int, index: int, count: int) -> bool:
        """Take a host's count of optimizer steps. Returns whether it is the replica's highest so far."""
        if not count:
            return False
        known = self.of(replica)
        highest = count > max(known.optimizer_steps.values(), default=0)
        # The first count proves nothing: a new controller may hear it from a stalled replica.
        known.optimizer_moves += count > known.optimizer_steps.get(index, count)
        known.optimizer_steps[index] = count
        return highest

    def stall_notes(self, state: RunState, now: float) -> tuple[str, ...]:
        """Returns one sentence for each current stall."""
        return tuple(
            f"{'the run' if n is None else f'replica {n}'} is stalled: no progress for {now - occurred_at(stall):.0f} s"
            for n, stall in self.stalls.items()
            if state.ended is None and (n is None or any(r.id == n and r.state not in FINAL for r in state.replicas))
        )

    def reason(self, state: RunState, replica: Replica, decided: str) -> str:
        """Returns the REASON of `status`: the policy's, corrected by what is known of the replica's progress."""
        if state.stop or state.save or state.ended is not None:
            return decided
        if replica.state is State.TRAINING and self.stalls.keys() & {None, replica.id}:
            return "it is stalled"
        if replica.state is State.RUNNING and not state.collective:
            return f"{decided}: not watched for hangs"
        return decided

    def started(self, replica: int, attempt: int) -> None:
        known = self.of(replica)
        known.attempt, known.unrecorded, known.member = attempt, False, None
        known.optimizer_steps.clear()

    @property
    def members(self) -> dict[int, str]:
        """How torchft's quorums call the replicas that are in them."""
        return {replica: known.member for replica, known in self.replicas.items() if known.member}

    def joined(self, replica: int, message: Mapping[str, Any]) -> None:
        """A replica has made its Manager, with these time-outs."""
        known, told = self.of(replica), message.get("timeouts")
        known.member = message.get("id")
        known.timeouts = (
            {n: v for n in told if (v := get_number(told, n)) is not None} if isinstance(told, dict) else {}
        )

    def progress(self, replica: int, message: Mapping[str, Any], t: float = 0.0) -> None:
        """It has made progress at time `t`, where that is known."""
        known = self.of(replica)
        known.made_at = t
        for name, read in (("step", get_int), ("loss", get_float), ("tokens", get_int)):
            if (value := read(message, name)) is not None:
                setattr(known, name, value)
        known.unrecorded = known.step is not None  # a program that reports no steps has nothing to sample

    def commit(self, replica: int, message: Mapping[str, Any], t: float = 0.0) -> None:
        """A commit at time `t`. It carries the progress that was made until then, under `train_step`."""
        known = self.of(replica)
        attempt = get_int(message, "attempt") or known.attempt
        known.votes[attempt] = known.votes.get(attempt, 0) + 1
        if message.get("committed") is True:
            known.committed.add(get_int(message, "step") or 0)
        if attempt == known.attempt:
            self.progress(replica, {**message, "step": message.get("train_step")}, t)

    def commits(self, replica: int, told: Commits) -> None:
        """The same of several, by the present attempt."""
        known = self.of(replica)
        known.votes[known.attempt] = known.votes.get(known.attempt, 0) + len(told)
        known.step = told.train[1] if told.train else known.step
        known.loss = known.loss if told.loss is None else told.loss
        known.tokens = known.tokens if told.tokens is None else told.tokens
        known.quorum_id, known.unrecorded = told.quorum_id, False
        if told.committed:
            known.committed.add(told.first, told.last)

    def sample(self, replica: int, now: float, every: float = 0.0) -> dict[str, Any] | None:
        """The progress to record now, or None where there is nothing new, or the last one is younger than `every`."""
        known = self.of(replica)
        if not known.unrecorded or now - known.recorded_at < every:
            return None
        known.unrecorded, known.recorded_at = False, now
        late = now - known.made_at if known.made_at else 0.0
        told = {"attempt": known.attempt, "step": known.step, "loss": known.loss, "tokens": known.tokens}
        return told | ({"age": round(late, 3)} if late >= MIN_RECORDED_AGE else {})
