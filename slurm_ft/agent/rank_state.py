"""What the aggregator (aggregator.py) knows about a node's ranks: their progress, votes, waits and speed."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import cast

from slurm_ft.core.step_times import StepTimes
from slurm_ft.wire.protocol import Packet

STARTUP_STEPS = 10
"""Optimizer steps after which rank 0 has surely told the controller that it trains, also if it is on another node."""

ASK_LIFETIME = 2.0
"""Seconds after which a rank that does not repeat `asks` has got its quorum, or is frozen."""


class _Weights(Enum):
    """Whether the loss that a rank reports belongs to the run's model. Others would distort the loss curve."""

    CURRENT = auto()
    INITIAL = auto()  # a restarted torchft rank that has neither healed nor committed
    JUST_HEALED = auto()  # the loss of this step may come from a forward pass before the rank healed


@dataclass
class RankState:
    """The progress and the commit votes of one rank in one attempt."""

    # The latest progress
    step: int | None = None
    first_step: int | None = None
    stride: int | None = None  # steps between the last two reports
    loss: float | None = None
    loss_step: int | None = None
    tokens: int | None = None
    phase: str | None = None
    at: float = 0.0  # when the step was reported (monotonic seconds)
    reported: bool = True  # whether the controller has been sent this progress
    step_times: StepTimes | None = None
    optimizer_steps: int = 0

    # Commit votes
    votes: int = 0
    steps_since_commit: int = 0
    steps_voted_on: int = 0
    retrying: bool = False  # the next vote retries the work of the previous one
    weights: _Weights = _Weights.CURRENT
    healed_in: int | None = None  # the first step that it has reported after a heal
    nonfinite_steps: deque[int | None] = field(default_factory=lambda: deque(maxlen=64))

    @property
    def has_reported_steps(self) -> bool:
        if self.votes:
            return True
        return self.step_times is not None and bool(self.step_times.steps)

    @property
    def has_trained(self) -> bool:
        return self.has_reported_steps or bool(self.optimizer_steps)

    @property
    def is_past_startup(self) -> bool:
        return self.has_reported_steps or self.optimizer_steps > STARTUP_STEPS

    def on_step(self, step: int, at: float) -> None:
        if self.healed_in is None:
            self.healed_in = step
        if step != self.step:
            if self.step is None:
                self.first_step = step
            else:
                self.stride = step - self.step
            self.steps_since_commit += 1
            self.record_step(at)
        self.step = step
        self.at = at
        self.reported = False

    def on_metrics(self, loss: object, tokens: object) -> None:
        """Stores the values that are numbers. They are sent only together with a step."""
        if self.is_models_loss(loss):
            self.loss = cast(float, loss)
            self.loss_step = self.step
            self.reported = self.step is None
        if isinstance(tokens, int | float):
            self.tokens = cast(int, tokens)  # a float is passed on as it is
            self.reported = self.step is None

    def is_models_loss(self, loss: object) -> bool:
        return isinstance(loss, int | float) and self._has_current_weights()

    def _has_current_weights(self) -> bool:
        """Returns whether the current step's loss comes from the weights of the run's model."""
        if self.weights is _Weights.JUST_HEALED:
            return self.healed_in not in (None, self.step)
        return self.weights is _Weights.CURRENT

    def on_vote(self, committed: bool) -> None:
        """Counts a commit vote. A retry covers the same training steps as the vote before it."""
        if not self.retrying:
            self.steps_voted_on = max(1, self.steps_since_commit)
        self.steps_since_commit = 0
        self.retrying = False
        self.votes += 1
        if committed and self.weights is _Weights.INITIAL:
            self.weights = _Weights.CURRENT

    def on_rejoin(self) -> None:
        """Notes that a restarted rank has created its torchft Manager."""
        if not self.votes:
            self.weights = _Weights.INITIAL

    def on_restored(self, healed: bool) -> None:
        """Notes that the rank has loaded a state. With `healed`, that is the trained state of a peer."""
        self.retrying = False  # the restored state has replaced the work to be retried
        self.weights = _Weights.JUST_HEALED if healed else _Weights.CURRENT
        self.healed_in = None

    def record_step(self, now: float) -> None:
        if self.step_times is None:
            self.step_times = StepTimes(now)
        else:
            self.step_times.moved(now)


@dataclass
class NodeActivity:
    """The waits and the timing samples of one attempt's ranks. Times are monotonic seconds."""

    waiting: set[int] = field(default_factory=set)
    """Ranks that have reported a long wait for their peers."""
    _asked_at: dict[int, float] = field(default_factory=dict)
    """When each rank last said that its request for a quorum is pending."""
    _timings: dict[int, Packet] = field(default_factory=dict)
    """Each rank's latest timing sample since the last heartbeat, for straggler detection."""

    def observe(self, rank: int, packet: Packet, now: float) -> None:
        """Notes a packet of any type. All but `waits` show that the rank's wait is over."""
        kind = packet.get("type")
        if kind == "waits":
            self.waiting.add(rank)
            return
        self.waiting.discard(rank)
        if kind == "asks":
            self._asked_at[rank] = now
        elif kind == "pace":
            self._timings[rank] = packet

    def asking(self, now: float) -> set[int]:
        """Returns the ranks whose request for a quorum is pending."""
        return {rank for rank, at in self._asked_at.items() if now - at < ASK_LIFETIME}

    def take_timings(self) -> Packet:
        """Merges and clears the ranks' timing samples, keeping the maximum of each metric and network link."""
        samples = list(self._timings.values())
        self._timings.clear()
        merged: Packet = {}
        links: dict[str, float] = {}
        for name in ("work", "runs"):
            if values := [sample[name] for sample in samples if name in sample]:
                merged[name] = max(values)
        for sample in samples:
            for link, share in sample.get("links", {}).items():
                links[link] = max(share, links.get(link, 0.0))
        if links:
            merged["links"] = links
        return merged
