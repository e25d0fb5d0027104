"""Tracks the training progress of each replica.

The controller updates it from agent messages; readers rebuild it with `RunProgress.replay`. Every commit is logged.
Training steps are only sampled: periodically, and when an attempt ends.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from slurm_ft.core import notes, results
from slurm_ft.core.commits import Commits, from_record
from slurm_ft.core.events import Event, Kind, get_float, get_int, get_number, occurred_at
from slurm_ft.core.state import ACTIVE, RANKS_RUN, Replica, RunState, State

SAMPLE_INTERVAL = 5.0
"""The minimum number of seconds between two logged progress samples of a replica."""
PROGRESS_EVENTS = (Kind.COMMIT, Kind.COMMITS, Kind.PROGRESS)
STEP_FACTS = ("total_steps", "first_step", "stride")
"""The optional fields of `protocol.Progress`, which each logged sample repeats."""
LONGEST_INTERVAL = 60.0
MIN_RECORDED_AGE = 0.5
"""A sample older than this many seconds is logged with its age. A hung replica's last sample is logged much later."""


def record_interval(minimum: float, steady_for: float) -> float:
    """Returns the seconds between progress records after `steady_for` seconds without incidents.

    The interval grows so that the log stays detailed around failures, yet a month of it can be read in a second.
    """
    return min(LONGEST_INTERVAL, max(minimum, steady_for / 4))


class CommittedSteps:
    """The set of committed sync steps. A step that is committed again after a rollback counts once.

    It is stored as ranges, so its size depends on the number of restarts, not on the length of the run.
    """

    def __init__(self) -> None:
        self._ranges: list[range] = []

    def add(self, first: int, last: int | None = None) -> None:
        """Adds sync step `first`, or the steps from `first` through `last`."""
        start = first
        stop = first + 1 if last is None else last + 1
        if len(self._ranges) == 1 and self._ranges[0].start <= start <= self._ranges[0].stop:  # fast path
            self._ranges = [range(self._ranges[0].start, max(stop, self._ranges[0].stop))]
            return
        disjoint = []
        for steps in self._ranges:
            if steps.start <= stop and start <= steps.stop:
                start = min(start, steps.start)
                stop = max(stop, steps.stop)
            else:
                disjoint.append(steps)
        self._ranges = [*disjoint, range(start, stop)]

    def __len__(self) -> int:
        return sum(map(len, self._ranges))


@dataclass
class ReplicaProgress:
    """The latest reported progress of one replica."""

    attempt: int = 0
    step: int | None = None
    loss: float | None = None
    """The last loss of the attempt that has reached `step`."""
    loss_step: int | None = None
    is_of_earlier_attempt: bool = False
    tokens: int | None = None
    step_facts: dict[str, int] = field(default_factory=dict)
    """The values of STEP_FACTS that this attempt has reported."""
    member: str | None = None  # this attempt's replica ID in torchft
    quorum_id: int | None = None
    timeouts: dict[str, float] = field(default_factory=dict)
    committed: CommittedSteps = field(default_factory=CommittedSteps)
    votes: dict[int, int] = field(default_factory=dict)
    """The number of sync steps that each attempt has voted on."""
    made_at: float = 0.0
    """When the last training step was reported."""
    recorded_at: float = float("-inf")
    """When the last sample was logged."""
    unrecorded: bool = False
    """Whether there is progress that no sample or commit in the log shows yet."""
    optimizer_steps: dict[int, int] = field(default_factory=dict)
    """Optimizer steps of this attempt, by node. They come from heartbeats, so only the controller has them."""
    optimizer_moves: int = 0
    """How many times a count in `optimizer_steps` has increased."""
    idle_nodes: set[int] = field(default_factory=set)
    """The nodes whose ranks have succeeded, or are workers of a mesh outside of `as_rank`. From heartbeats too."""
    report_seconds: float = 0.0
    """The usual time between its reports, from heartbeats. An agent has measured it under earlier controllers too."""
    has_woken: bool = False
    """Whether it has come back in this job after it was left out of a quorum, and so may pause on purpose."""

    @property
    def position(self) -> int:
        """A number that grows with each training step and each vote of an attempt."""
        return (self.step or 0) + self.votes.get(self.attempt, 0)

    @property
    def is_at_last_step(self) -> bool:
        next_step = (self.step or 0) + self.step_facts.get("stride", 1)
        return next_step >= self.step_facts.get("total_steps", math.inf)

    @property
    def reports(self) -> bool:
        """Whether the program calls report() or commits through torchft."""
        return bool(self.step or self.votes)

    @property
    def counted_step(self) -> int | None:
        """The optimizer steps of this attempt, if the program reports no training step of its own."""
        return None if self.reports else max(self.optimizer_steps.values(), default=None)


@dataclass
class RunProgress:
    """The progress of all replicas."""

    replicas: dict[int, ReplicaProgress] = field(default_factory=dict)
    stalls: dict[int | None, Event] = field(default_factory=dict)
    """The NOTE event of each ongoing stall, by replica. The key None means the whole run."""
    awaited: dict[int, Event] = field(default_factory=dict)
    """The NOTE event of each replica that a quorum waits for or has left out, until it wakes or restarts."""
    warnings: dict[str, str] = field(default_factory=dict)
    """Warnings about untested versions and failed patches, by package or patch."""
    failed_votes: str = ""
    """The message about commit votes that currently fail repeatedly, if any."""
    held_state: str = ""
    """The message about a training state that cannot be written, and so keeps the run from ending."""
    placeholders: int = 0
    """With how many the Lighthouse holds the quorum for an evaluation."""
    versions: dict[str, str | None] = field(default_factory=dict)
    """The versions of the training libraries in the rank that has last created a Manager."""
    uses_gloo: bool | None = None
    """Whether that Manager connects the replicas with gloo."""
    has_constant_batch: bool = False
    """Whether the replicas that train take over the batches of the absent ones."""

    def of(self, replica: int) -> ReplicaProgress:
        if replica not in self.replicas:
            self.replicas[replica] = ReplicaProgress()
        return self.replicas[replica]

    def replay(self, event: Event) -> None:
        """Applies a logged event. Tolerates missing and malformed fields."""
        if event.kind is Kind.NOTE:
            self._replay_note(event)
        elif None in self.stalls and event.kind in PROGRESS_EVENTS:
            is_of_earlier_release = "age" not in self.stalls[None].data
            if is_of_earlier_release:  # those recorded neither the start nor the end of a stall
                del self.stalls[None]
        if event.kind is Kind.COMMITS:
            for replicas, item in from_record(event):
                for replica in replicas:
                    self.commits(replica, item)
        if event.kind is Kind.ROLLED_BACK:
            self._roll_back(get_int(event.data, "step") or 0)
        if event.replica is None:
            return
        entry = self.of(event.replica)
        data = event.data
        match event.kind:
            case Kind.RANKS_STARTED:
                self.started(event.replica, get_int(data, "attempt") or 0)
            case Kind.PROGRESS:
                self.progress(event.replica, data, occurred_at(event))
            case Kind.COMMIT:
                self.commit(event.replica, data, occurred_at(event))
            case Kind.QUORUM:
                entry.quorum_id = get_int(data, "quorum_id")
            case Kind.DATA_MODE:
                self.has_constant_batch = data.get("exact") is True
            case Kind.MEMBER if data.get("attempt") == entry.attempt:
                self.joined(event.replica, data)
            case Kind.SURVIVORS_TOLD if not data.get("may_return"):
                entry.member = None

    def _roll_back(self, step: int) -> None:
        for entry in self.replicas.values():
            entry.step = entry.step and min(entry.step, step)
            entry.loss = None
            entry.loss_step = None
            entry.unrecorded = False

    @property
    def step(self) -> int:
        """The highest training step of any replica, or 0."""
        return max((entry.step or 0 for entry in self.replicas.values()), default=0)

    def _replay_note(self, event: Event) -> None:
        match notes.topic(event):
            case notes.Topic.STALLED:
                self.stalls[event.replica] = event
            case notes.Topic.STALL_ENDED:
                self.stalls.pop(event.replica, None)
            case notes.Topic.AWAITED | notes.Topic.LEFT_OUT if event.replica is not None:
                self.awaited[event.replica] = event
            case notes.Topic.WOKEN if event.replica in self.awaited:
                stall = self.awaited.pop(event.replica)
                if notes.topic(stall) is notes.Topic.LEFT_OUT:
                    self.of(event.replica).has_woken = True
            case notes.Topic.QUORUM_HELD:
                self.placeholders = notes.placeholders_of(event)
            case notes.Topic.VOTES_FAILING:
                self.failed_votes = notes.text_of(event)
            case notes.Topic.VOTES_RECOVERED:
                self.failed_votes = ""
            case notes.Topic.STATE_HELD:
                self.held_state = notes.text_of(event).removeprefix(notes.WARNING_PREFIX)
            case notes.Topic.RANK_WARNING:
                key, text = notes.warning_of(event)
                self.warnings[key] = text

    def optimizer_stepped(self, replica: int, index: int, count: int) -> bool:
        """Records a node's count of optimizer steps. Returns whether it is the replica's highest so far."""
        if not count:
            return False
        entry = self.of(replica)
        highest = count > max(entry.optimizer_steps.values(), default=0)
        # The first count proves no progress: a new controller may receive it from a stalled replica.
        if index in entry.optimizer_steps and count > entry.optimizer_steps[index]:
            entry.optimizer_moves += 1
        entry.optimizer_steps[index] = count
        return highest

    def batch_sharers(self, state: RunState) -> int:
        """Returns how many replicas now divide a constant global batch, or 0 without one."""
        if not self.has_constant_batch:
            return 0
        left_out = self.stalled_with(notes.Topic.LEFT_OUT)
        return sum(replica.is_donor and replica.id not in left_out for replica in state.replicas)

    def is_left_out(self, replica: Replica) -> bool:
        return replica.id in self.stalled_with(notes.Topic.LEFT_OUT) and replica.state is State.TRAINING

    def is_left_behind(self, replica: Replica, state: RunState) -> bool:
        """Returns whether the peers have finished while the replica is still in its training loop."""
        if not state.training_is_finished:
            return False
        return self.is_left_out(replica) or results.missed_steps(replica, state) > 1

    def stalled_with(self, topic: notes.Topic) -> set[int]:
        """Returns the replicas whose note in `awaited` has this topic."""
        return {number for number, note in self.awaited.items() if notes.topic(note) is topic}

    def started(self, replica: int, attempt: int) -> None:
        entry = self.of(replica)
        entry.attempt = attempt
        entry.unrecorded = False
        entry.member = None
        entry.is_of_earlier_attempt = True
        entry.optimizer_steps.clear()
        entry.step_facts.clear()
        entry.idle_nodes.clear()
        self.awaited.pop(replica, None)

    def is_outside_training(self, replica: Replica) -> bool:
        return len(self.of(replica.id).idle_nodes) == len(replica.hosts) and replica.state in RANKS_RUN

    def replica_0(self, state: RunState) -> Literal["awaited", "lost"] | None:
        """Returns what a new training can expect of replica 0, or None once that has a Manager or a peer trains.

        A run that stops does not go on without it, because the next job would resume from the others' weights.
        """
        first = state.replicas[0]
        has_manager = self.of(first.id).member is not None and first.state in RANKS_RUN
        if has_manager or self.is_outside_training(first):
            return None
        # A replica that is down keeps its last commit, although the training may be lost and begin again.
        live_commits = (replica.committed is not None and replica.state in RANKS_RUN for replica in state.replicas)
        if state.training_is_finished or (state.uses_torchft and any(live_commits)):
            return None
        return "awaited" if first.state in ACTIVE or state.stop else "lost"

    @property
    def members(self) -> dict[int, str]:
        """The torchft replica ID of each replica that has one."""
        return {replica: entry.member for replica, entry in self.replicas.items() if entry.member}

    def joined(self, replica: int, message: Mapping[str, Any]) -> None:
        """Records the ID and the timeouts of the replica's new torchft Manager."""
        entry = self.of(replica)
        entry.member = message.get("id")
        if isinstance(versions := message.get("versions"), dict):
            self.versions = versions
            self.uses_gloo = bool(message.get("uses_gloo"))
        entry.timeouts = {}
        timeouts = message.get("timeouts")
        if isinstance(timeouts, dict):
            entry.timeouts = {
                name: seconds for name, seconds in timeouts.items() if get_number(timeouts, name) is not None
            }

    def progress(self, replica: int, message: Mapping[str, Any], t: float = 0.0) -> None:
        """Records a progress report from time `t` (0 if unknown)."""
        entry = self.of(replica)
        entry.made_at = t
        _forget_earlier_loss(entry)
        step = get_int(message, "step")
        if step is not None:
            entry.step = step
        loss = get_float(message, "loss")
        if loss is not None:
            entry.loss = loss
            entry.loss_step = get_int(message, "loss_step") or step
        tokens = get_int(message, "tokens")
        if tokens is not None:
            entry.tokens = tokens
        for name in STEP_FACTS:
            fact = get_int(message, name)
            if fact is not None:
                entry.step_facts[name] = fact
        entry.unrecorded = entry.step is not None  # a program that reports no steps has nothing to sample

    def commit(self, replica: int, message: Mapping[str, Any], t: float = 0.0) -> None:
        """Records a commit vote at time `t`, and the training step that it carries in `train_step`."""
        entry = self.of(replica)
        attempt = get_int(message, "attempt") or entry.attempt
        entry.votes[attempt] = entry.votes.get(attempt, 0) + 1
        if message.get("committed") is True:
            entry.committed.add(get_int(message, "step") or 0)
        if attempt == entry.attempt:
            self.progress(replica, {**message, "step": message.get("train_step")}, t)

    def commits(self, replica: int, batch: Commits) -> None:
        """Records a batch of commit votes of the replica's current attempt."""
        entry = self.of(replica)
        entry.votes[entry.attempt] = entry.votes.get(entry.attempt, 0) + len(batch)
        _forget_earlier_loss(entry)
        if batch.train:
            entry.step = batch.train[1]
        if batch.last_loss:
            entry.loss_step, entry.loss = batch.last_loss
        elif batch.loss is not None:  # earlier releases recorded only the mean of the batch, which has no step
            entry.loss_step = None
            entry.loss = batch.loss
        if batch.tokens is not None:
            entry.tokens = batch.tokens
        entry.quorum_id = batch.quorum_id
        entry.unrecorded = False
        if batch.committed:
            entry.committed.add(batch.first, batch.last)

    def sample(self, replica: int, now: float, every: float = 0.0) -> dict[str, Any] | None:
        """Returns a progress sample to log, or None if nothing is new or the last is under `every` seconds old."""
        entry = self.of(replica)
        if not entry.unrecorded or now - entry.recorded_at < every:
            return None
        entry.unrecorded = False
        entry.recorded_at = now
        age = now - entry.made_at if entry.made_at else 0.0
        sample = {"attempt": entry.attempt, "step": entry.step, "loss": entry.loss, "tokens": entry.tokens}
        if entry.loss_step not in (None, entry.step):
            sample["loss_step"] = entry.loss_step
        sample.update(entry.step_facts)
        if age >= MIN_RECORDED_AGE:
            sample["age"] = round(age, 3)
        return sample


def _forget_earlier_loss(entry: ReplicaProgress) -> None:
    """Drops the previous attempt's loss. A new attempt has other weights, so its steps must not be shown with it."""
    if entry.is_of_earlier_attempt:
        entry.is_of_earlier_attempt = False
        entry.loss = None
        entry.loss_step = None
