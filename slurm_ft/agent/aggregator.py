"""Aggregates the packets of a node's ranks into reports for the controller.

Once an attempt is in steady state, routine reports are held until the next heartbeat. A node's message rate then
depends neither on its number of ranks nor on the step time.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import cast

from slurm_ft.core.commits import UNBATCHED_COMMITS, Commits
from slurm_ft.core.phases import CHECKPOINT, EVAL, STEPLESS_PHASES, TRAIN, is_announcement
from slurm_ft.core.step_times import StepTimes
from slurm_ft.core.vote_errors import specificity
from slurm_ft.util.statistics import median
from slurm_ft.util.truncation import truncate
from slurm_ft.wire.protocol import (
    Commit,
    Packet,
    Phase,
    Progress,
    RankActivity,
    RankOrigin,
    Report,
    TorchftError,
)
from slurm_ft.wire.rank_packets import FORWARDED, FROM_RANK_0

Send = Callable[[Report | Progress], None]
HEARTBEATS_PER_WEIGHT_REPORT = 3
"""Approximate number of heartbeats between two reports of weight checksums."""
ASK_LIFETIME = 2.0
"""Seconds after which a rank that does not repeat `asks` has got its quorum, or is frozen."""
MAX_PHASE_LENGTH = 100
STARTUP_STEPS = 10
"""Optimizer steps after which rank 0 has surely told the controller that it trains, also if it is on another node."""


class _Weights(Enum):
    """Whether the loss that a rank reports belongs to the run's model. Others would distort the loss curve."""

    CURRENT = auto()
    INITIAL = auto()  # a restarted torchft rank that has neither healed nor committed
    JUST_HEALED = auto()  # the loss of this step may come from a forward pass before the rank healed


@dataclass
class _RankState:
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
        if isinstance(loss, int | float) and self._has_current_weights():
            self.loss = loss
            self.loss_step = self.step
            self.reported = self.step is None
        if isinstance(tokens, int | float):
            self.tokens = cast(int, tokens)  # a float is passed on as it is
            self.reported = self.step is None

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

    def record_step(self, now: float) -> None:
        if self.step_times is None:
            self.step_times = StepTimes(now)
        else:
            self.step_times.moved(now)


@dataclass
class ReportAggregator:
    """Aggregates the packets of one attempt. Progress is sampled by `flush`; rare events are sent immediately.

    A commit report includes the rank's latest progress and the number of training steps that it covers (`lost`). Those
    steps are lost if the vote fails, unless the next vote retries the same work (`again`).

    Attributes:
        attempt: The attempt that the ranks belong to.
        send: Sends a report to the controller.
        batch: Queues commits for a batched report, which also carries quorum changes and the error of a failed vote.
        heartbeat_interval: Seconds between heartbeats.
        first_rank: The lowest rank on this node.
    """

    attempt: int
    send: Send
    batch: Callable[[Commits, int, int], None]
    heartbeat_interval: float = 1.0
    first_rank: int = 0
    waiting: set[int] = field(default_factory=set)
    """Ranks that have reported a long wait for their peers."""
    _asked_at: dict[int, float] = field(default_factory=dict, init=False)
    """When each rank last said that its request for a quorum is pending."""
    quorum_id: int | None = field(default=None, init=False)
    """The latest quorum, for the heartbeat. A batch names it only after its first vote."""
    timings: dict[int, Packet] = field(default_factory=dict)
    """Each rank's latest timing sample since the last heartbeat, for straggler detection."""
    _ranks: dict[int, _RankState] = field(default_factory=dict)
    _warned: set[str] = field(default_factory=set)
    _votes: int = 0  # of the rank that has voted most often
    _first_vote: float = 0.0  # monotonic seconds
    _samples: int = 0  # progress messages sent
    _total_steps: int | None = None
    _total_is_unsent: bool = False
    _progress_in_commits: bool = False  # since the last flush
    _phase: str | None = None  # of the whole node
    _error: TorchftError | None = None  # the most specific one, held for the next failed vote or flush
    _checksums: dict[tuple[int, int], dict[int, Packet]] = field(default_factory=dict)
    """Unsent weight checksums, by (quorum ID, sync step) and then by rank."""

    @property
    def batching(self) -> bool:
        """Whether commits are batched until the next heartbeat."""
        return self._votes > UNBATCHED_COMMITS

    @property
    def settled(self) -> bool:
        """Whether the attempt is in steady state, where progress is sent only with heartbeats."""
        return self.batching or self._samples > UNBATCHED_COMMITS

    @property
    def trained(self) -> bool:
        """Whether a rank has completed a training step in this attempt."""
        return any(rank.has_trained for rank in self._ranks.values())

    @property
    def is_past_startup(self) -> bool:
        """Whether a rank has come so far that the controller judges the attempt by its steps."""
        return any(rank.is_past_startup for rank in self._ranks.values())

    def handle_packet(self, rank: int, packet: Packet) -> None:
        """Processes a packet from a rank. Its `m` field is a timestamp on this node's monotonic clock."""
        state = self._ranks.setdefault(rank, _RankState())
        kind = packet.get("type")
        if kind == "waits":
            self.waiting.add(rank)
        else:
            self.waiting.discard(rank)
        origin: RankOrigin = {
            "attempt": self.attempt,
            "rank": rank,
            "age": max(0.0, time.monotonic() - float(packet.get("m", 0))),
        }
        if kind == "progress":
            self._on_progress(state, packet, origin)
        elif kind == "commit":
            self._on_commit(state, packet, origin)
        elif kind == "torchft_error":
            self._on_torchft_error({"type": "torchft_error", **origin, "error": packet.get("error")})
        elif kind in FROM_RANK_0 and rank != 0:
            return
        elif kind in FORWARDED:
            self._forward(state, packet, origin)
        elif kind == "nonfinite":
            self._on_nonfinite(state, packet.get("step"), packet.get("mismatch") is True, origin)
        elif kind == "weights":
            self._on_weights(packet, origin)
        elif kind == "optimizer_steps":
            state.optimizer_steps += int(packet["count"])
        elif kind == "asks":
            self._asked_at[rank] = time.monotonic()
        elif kind == "again":
            state.retrying = True
        elif kind == "pace":
            self.timings[rank] = packet

    def _forward(self, state: _RankState, packet: Packet, origin: RankOrigin) -> None:
        """Passes a packet on with its declared fields, unless the controller learns the same in another way."""
        kind = packet["type"]
        if kind == "quorum":
            self.quorum_id = packet.get("quorum_id")
            if self.batching:  # the heartbeat names it
                return
        elif kind == "warning":
            if packet["key"] in self._warned:
                return
            self._warned.add(packet["key"])
        elif kind == "member" and self.attempt > 1 and not state.votes:
            state.weights = _Weights.INITIAL
        fields = _select(packet, *FORWARDED[kind].__annotations__)
        del fields["m"]  # another node cannot use this node's clock; `origin` has the age
        self.send(cast(Report, {"type": kind, **origin, **fields}))

    def _on_nonfinite(self, state: _RankState, step: int | None, is_mismatch: bool, origin: RankOrigin) -> None:
        """Reports each try of a step once, for the first rank that has sent it."""
        reported = max(other.nonfinite_steps.count(step) for other in self._ranks.values())
        if state.nonfinite_steps.count(step) == reported:
            kind = {"mismatch": True} if is_mismatch else {}
            self.send(cast(Report, {"type": "nonfinite", **origin, "step": step, **kind}))
        state.nonfinite_steps.append(step)

    def _on_torchft_error(self, error: TorchftError) -> None:
        if not self.batching:
            self.send(error)
        elif self._error is None or specificity(str(error["error"])) > specificity(str(self._error["error"])):
            self._error = error

    def heartbeat_fields(self) -> RankActivity:
        """Returns the summary of rank activity for the next heartbeat, and clears the timing samples."""
        ranks = self._ranks.values()
        asking = {rank for rank, at in self._asked_at.items() if time.monotonic() - at < ASK_LIFETIME}
        activity: RankActivity = {
            "waits": len(self.waiting | asking),
            "asks": len(asking),
            "pace": self._take_timings(),
            "optimizer_steps": max((state.optimizer_steps for state in ranks), default=0),
            "report_seconds": self._usual_report_seconds(),
        }
        if self.batching and self.quorum_id is not None:
            activity["quorum_id"] = self.quorum_id
        return activity

    def _usual_report_seconds(self) -> float:
        """Returns the median time between the steps of the first rank that reports any, or 0."""
        for state in self._ranks.values():
            if state.step_times:
                intervals = state.step_times.usual
                return round(median(intervals), 3) if intervals else 0.0
        return 0.0

    def _take_timings(self) -> Packet:
        """Merges and clears the ranks' timing samples, keeping the maximum of each metric and network link."""
        samples = list(self.timings.values())
        self.timings.clear()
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

    def _on_weights(self, packet: Packet, origin: RankOrigin) -> None:
        if int(packet["step"]) % self._weight_period == 0:
            checksums = self._checksums.setdefault((int(packet["quorum_id"]), int(packet["step"])), {})
            checksums[origin["rank"]] = _select(packet, "size", "whole", "norm", "sums")

    @property
    def _weight_period(self) -> int:
        """Sync steps between reports of weight checksums.

        This is a power of two, as in train/runtime/monitors/weights.py, so that nodes with different periods still have
        steps in common.
        """
        if not self.batching:
            return 1
        elapsed = max(time.monotonic() - self._first_vote, self.heartbeat_interval)
        steps = HEARTBEATS_PER_WEIGHT_REPORT * self.heartbeat_interval * self._votes / elapsed
        return _next_power_of_two(max(1, round(steps)))

    def _on_progress(self, state: _RankState, packet: Packet, origin: RankOrigin) -> None:
        phase = truncate(str(packet.get("phase") or ""), MAX_PHASE_LENGTH)
        if is_announcement(packet):
            self._on_announcement(phase, packet, origin)
        elif phase and packet.get("source"):
            self._on_restored(state, phase, packet, origin)
        elif phase:
            self._on_phase(state, phase, origin)
        total_steps = packet.get("total_steps")
        if isinstance(total_steps, int) and total_steps > 0 and total_steps != self._total_steps:
            self._total_steps = total_steps
            self._total_is_unsent = True
        step = packet.get("step")
        if isinstance(step, int):
            state.on_step(step, time.monotonic() - origin["age"])
        state.on_metrics(packet.get("loss"), packet.get("tokens"))

    def _on_announcement(self, phase: str, packet: Packet, origin: RankOrigin) -> None:
        """Passes the report on, even if the node's phase would hide it."""
        self.flush()  # the steps so far belong to the training before
        state = _select(packet, "loads", "loads_step") if packet.get("loads") else {}
        self.send(cast(Phase, {"type": "phase", "phase": phase, **state, **origin}))

    def _on_restored(self, state: _RankState, phase: str, packet: Packet, origin: RankOrigin) -> None:
        """Reports where a rank has got its state. Unlike other phases, this is reported for each rank."""
        state.phase = phase
        self._phase = phase
        state.retrying = False  # the restored state has replaced the work to be retried
        healed = packet["source"] == "peer" and packet.get("source_step") != 0
        state.weights = _Weights.JUST_HEALED if healed else _Weights.CURRENT
        state.healed_in = None
        report: Phase = {
            "type": "phase",
            "phase": phase,
            "source": packet["source"],
            "source_step": packet.get("source_step"),
            "attempt": self.attempt,
            "rank": origin["rank"],
            "age": origin["age"],
        }
        if packet.get("donor"):
            report["donor"] = packet["donor"]
        self.send(report)

    def _on_phase(self, state: _RankState, phase: str, origin: RankOrigin) -> None:
        state.phase = phase
        if self._update_host_phase(state):
            self.send(
                {
                    "type": "phase",
                    "phase": self._phase,
                    "attempt": self.attempt,
                    "rank": self.first_rank,
                    "age": origin["age"],
                }
            )

    def _update_host_phase(self, newest: _RankState) -> bool:
        """Updates the node's phase after a rank has changed its own. Returns whether the node's phase changed.

        The node stays in a phase without training steps, such as a checkpoint, as long as any rank is in it. So each
        checkpoint is reported once per node and not once per rank.
        """
        stepless = (state.phase for state in self._ranks.values() if state.phase in STEPLESS_PHASES)
        before = self._phase
        self._phase = next(stepless, newest.phase)
        return self._phase != before

    def _on_commit(self, state: _RankState, packet: Packet, origin: RankOrigin) -> None:
        is_retry = state.retrying
        committed = packet.get("committed") is True
        state.on_vote(committed)
        if state.step is None:
            state.record_step(time.monotonic() - origin["age"])
        self._votes = max(self._votes, state.votes)
        if not self._first_vote:
            self._first_vote = time.monotonic()
        if committed:
            self._return_to_training(state, origin)
        if origin["rank"] != 0:  # all ranks of a replica report the same vote
            return
        can_batch = not is_retry and isinstance(packet.get("step"), int)
        if self.batching and can_batch:
            commit = self._single_commit(state, packet, time.monotonic() - origin["age"], state.steps_voted_on)
            self.batch(commit, self.attempt, state.votes)
        else:
            self._send_vote(state, packet, origin, is_retry)

    def _return_to_training(self, state: _RankState, origin: RankOrigin) -> None:
        """Ends a rank's checkpoint or evaluation phase, because it has committed."""
        if state.phase == CHECKPOINT:
            state.phase = TRAIN  # the controller assumes the same, so it needs no report
            self._update_host_phase(state)
        elif state.phase == EVAL:  # the script has not reported the end, and peers must not wait for it
            self._on_phase(state, TRAIN, origin)

    def _send_vote(self, state: _RankState, packet: Packet, origin: RankOrigin, is_retry: bool) -> None:
        vote: Commit = {
            "type": "commit",
            "attempt": self.attempt,
            "rank": origin["rank"],
            "age": origin["age"],
            "step": packet.get("step"),
            "committed": packet.get("committed"),
            "quorum_id": packet.get("quorum_id"),
            "train_step": state.step,
            "loss": state.loss,
            "tokens": state.tokens,
            "lost": state.steps_voted_on,
        }
        if state.loss_step is not None and state.loss_step != state.step:
            vote["loss_step"] = state.loss_step
        if is_retry:
            vote["again"] = True
        self.send(vote)

    def _single_commit(self, state: _RankState, packet: Packet, at: float, lost: int) -> Commits:
        """Returns a batch of one commit, which includes the rank's progress."""
        committed = packet.get("committed") is True
        step = packet["step"]
        error = ""
        if not committed and self._error is not None:
            error = str(self._error["error"])
        if error:
            self._error = None
        self._progress_in_commits = True
        source = self._loss_source(state)
        last_loss = None
        if source.loss is not None and source.loss_step is not None:
            last_loss = source.loss_step, source.loss
        return Commits(
            first=step,
            last=step,
            began=at,
            ended=at,
            quorum_id=packet.get("quorum_id"),
            committed=committed,
            train=None if state.step is None else (state.step, state.step),
            lost=lost,
            loss=source.loss,
            last_loss=last_loss,
            tokens=state.tokens,
            error=error,
        )

    def _loss_source(self, first: _RankState) -> _RankState:
        """Returns `first`, or else any other rank with a loss: only the last pipeline stage knows it."""
        for state in (first, *self._ranks.values()):
            if state.loss is not None:
                return state
        return first

    def _tokens(self, first: _RankState) -> int | None:
        """Returns the token count of `first`, or else of any other rank that has reported one."""
        for state in (first, *self._ranks.values()):
            if state.tokens is not None:
                return state.tokens
        return None

    def step_of(self, rank: int) -> int | None:
        return self._ranks[rank].step if rank in self._ranks else None

    def flush(self, last: bool = False) -> None:
        """Sends pending errors, progress and weight checksums.

        Progress that a commit has already carried is skipped, unless `last` is set because a rank has exited.
        """
        if self._error is not None:
            error = self._error
            self._error = None
            self.send(error)
        self._flush_progress(last)
        self._flush_checksums()

    def _flush_progress(self, last: bool) -> None:
        pending = {rank: state for rank, state in self._ranks.items() if not state.reported}
        commits_suffice = self._progress_in_commits and not self._total_is_unsent and not last
        if pending and not commits_suffice:
            self._samples += 1
            self._total_is_unsent = False
            self._send_newest(pending)
            for state in pending.values():
                state.reported = True
        self._progress_in_commits = False

    def _flush_checksums(self) -> None:
        checksums = self._checksums
        self._checksums = {}
        for (quorum_id, step), ranks in checksums.items():
            self.send(
                {"type": "weights", "attempt": self.attempt, "quorum_id": quorum_id, "step": step, "ranks": ranks}
            )

    def resend_progress(self) -> None:
        known = {rank: state for rank, state in self._ranks.items() if state.step is not None}
        if known:
            self._send_newest(known)

    def _send_newest(self, states: dict[int, _RankState]) -> None:
        """Sends the progress of the rank that has got furthest."""
        newest = max(states, key=lambda rank: (states[rank].step, states[rank].at))
        self.send(self._sample(newest, states[newest]))

    def _sample(self, rank: int, state: _RankState) -> Progress:
        source = self._loss_source(state)
        sample: Progress = {
            "type": "progress",
            "attempt": self.attempt,
            "rank": rank,
            "age": time.monotonic() - state.at,
            "step": state.step,
            "loss": source.loss,
            "tokens": self._tokens(state),
        }
        if source.loss_step is not None and source.loss_step != state.step:
            sample["loss_step"] = source.loss_step
        if self._total_steps is not None:
            sample["total_steps"] = self._total_steps
        if state.first_step is not None:
            sample["first_step"] = state.first_step
        if state.stride is not None:
            sample["stride"] = state.stride
        return sample


def _next_power_of_two(number: int) -> int:
    """Returns the smallest power of two that is at least `number`."""
    return 1 << (number - 1).bit_length()


def _select(packet: Packet, *names: str) -> Packet:
    return {name: packet.get(name) for name in names}
