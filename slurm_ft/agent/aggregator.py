"""Aggregates the packets of a node's ranks into reports for the controller.

Once an attempt is in steady state, routine reports are held until the next heartbeat. A node's message rate then
depends neither on its number of ranks nor on the step time.

rank_state.py has what is known of each rank.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import cast

from slurm_ft.agent.rank_state import NodeActivity, RankState
from slurm_ft.core.commits import UNBATCHED_COMMITS, Commits
from slurm_ft.core.phases import CHECKPOINT, EVAL, STEPLESS_PHASES, TRAIN, is_announcement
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
MAX_PHASE_LENGTH = 100
MAX_LOSSES = 2000

Batch = Callable[[Commits, int, int], None]
"""Queues commits for a batched report, given the attempt and its number of votes so far."""


class ReportAggregator:
    """Aggregates the packets of one attempt. Progress is sampled by `flush`; rare events are sent immediately.

    Args:
        attempt: The attempt that the ranks belong to.
        send: Sends a report to the controller.
        batch: Queues commits for a batched report, which also carries quorum changes and the error of a failed vote.
        heartbeat_interval: Seconds between heartbeats.
        first_rank: The lowest rank on this node.
    """

    def __init__(
        self, attempt: int, send: Send, batch: Batch, heartbeat_interval: float = 1.0, first_rank: int = 0
    ) -> None:
        self.attempt = attempt
        self.send = send
        self.heartbeat_interval = heartbeat_interval
        self.first_rank = first_rank
        self.activity = NodeActivity()
        self._ranks: dict[int, RankState] = {}
        self._progress = _ProgressReports(attempt, self._ranks, send)
        self._commits = _CommitReports(attempt, send, batch)
        self._phase: str | None = None  # of the whole node
        self._quorum_id: int | None = None  # the latest, for the heartbeat; a batch names it only after its first vote
        self._warned: set[str] = set()
        self._loss_rank: int | None = None
        self._losses: dict[int, float] = {}  # since the last heartbeat, by step
        self._checksums: dict[tuple[int, int], dict[int, Packet]] = {}
        """Unsent weight checksums, by (quorum ID, sync step) and then by rank."""

    @property
    def batching(self) -> bool:
        """Whether commits are batched until the next heartbeat."""
        return self._commits.votes > UNBATCHED_COMMITS

    @property
    def settled(self) -> bool:
        """Whether the attempt is in steady state, where progress is sent only with heartbeats."""
        return self.batching or self._progress.samples > UNBATCHED_COMMITS

    @property
    def trained(self) -> bool:
        """Whether a rank has completed a training step in this attempt."""
        return any(rank.has_trained for rank in self._ranks.values())

    @property
    def is_past_startup(self) -> bool:
        """Whether a rank has come so far that the controller judges the attempt by its steps."""
        return any(rank.is_past_startup for rank in self._ranks.values())

    def step_of(self, rank: int) -> int | None:
        return self._ranks[rank].step if rank in self._ranks else None

    def handle_packet(self, rank: int, packet: Packet) -> None:
        """Processes a packet from a rank. Its `m` field is a timestamp on this node's monotonic clock."""
        state = self._ranks.setdefault(rank, RankState())
        kind = packet.get("type")
        now = time.monotonic()
        self.activity.observe(rank, packet, now)
        origin: RankOrigin = {
            "attempt": self.attempt,
            "rank": rank,
            "age": max(0.0, now - float(packet.get("m", 0))),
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
        elif kind == "again":
            state.retrying = True

    def _forward(self, state: RankState, packet: Packet, origin: RankOrigin) -> None:
        """Passes a packet on with its declared fields, unless the controller learns the same in another way."""
        kind = packet["type"]
        if kind == "quorum":
            self._quorum_id = packet.get("quorum_id")
            if self.batching:  # the heartbeat names it
                return
        elif kind == "warning":
            if packet["key"] in self._warned:
                return
            self._warned.add(packet["key"])
        elif kind == "member" and self.attempt > 1:
            state.on_rejoin()
        fields = _select(packet, *FORWARDED[kind].__annotations__)
        del fields["m"]  # another node cannot use this node's clock; `origin` has the age
        self.send(cast(Report, {"type": kind, **origin, **fields}))

    def _on_nonfinite(self, state: RankState, step: int | None, is_mismatch: bool, origin: RankOrigin) -> None:
        """Reports each try of a step once, for the first rank that has sent it."""
        reported = max(other.nonfinite_steps.count(step) for other in self._ranks.values())
        if state.nonfinite_steps.count(step) == reported:
            kind = {"mismatch": True} if is_mismatch else {}
            self.send(cast(Report, {"type": "nonfinite", **origin, "step": step, **kind}))
        state.nonfinite_steps.append(step)

    # Progress and phases

    def _on_progress(self, state: RankState, packet: Packet, origin: RankOrigin) -> None:
        phase = truncate(str(packet.get("phase") or ""), MAX_PHASE_LENGTH)
        if is_announcement(packet):
            self._on_announcement(phase, packet, origin)
        elif phase and packet.get("source"):
            self._on_restored(state, phase, packet, origin)
        elif phase:
            self._on_phase(state, phase, origin)
        total_steps = packet.get("total_steps")
        if isinstance(total_steps, int) and total_steps > 0:
            self._progress.set_total_steps(total_steps)
        step = packet.get("step")
        if isinstance(step, int):
            state.on_step(step, time.monotonic() - origin["age"])
        state.on_metrics(packet.get("loss"), packet.get("tokens"))
        loss_step = packet.get("update") or state.step
        if state.is_models_loss(packet.get("loss")) and loss_step is not None:
            self._collect_loss(origin["rank"], loss_step, packet["loss"])

    def _collect_loss(self, rank: int, step: int, loss: float) -> None:
        """Keeps each step's loss of the first rank that has one, for core/loss_watch.py."""
        if self._loss_rank is None or rank < self._loss_rank:
            self._loss_rank = rank
        if rank == self._loss_rank and len(self._losses) < MAX_LOSSES:
            self._losses[step] = loss

    def _on_announcement(self, phase: str, packet: Packet, origin: RankOrigin) -> None:
        """Passes the report on, even if the node's phase would hide it."""
        self.flush()  # the steps so far belong to the training before
        state = _select(packet, "loads", "loads_step") if packet.get("loads") else {}
        self.send(cast(Phase, {"type": "phase", "phase": phase, **state, **origin}))

    def _on_restored(self, state: RankState, phase: str, packet: Packet, origin: RankOrigin) -> None:
        """Reports where a rank has got its state. Unlike other phases, this is reported for each rank."""
        state.phase = phase
        self._phase = phase
        state.on_restored(healed=packet["source"] == "peer" and packet.get("source_step") != 0)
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

    def _on_phase(self, state: RankState, phase: str, origin: RankOrigin) -> None:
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

    def _update_host_phase(self, newest: RankState) -> bool:
        """Updates the node's phase after a rank has changed its own. Returns whether the node's phase changed.

        The node stays in a phase without training steps, such as a checkpoint, as long as any rank is in it. So each
        checkpoint is reported once per node and not once per rank.
        """
        stepless = (state.phase for state in self._ranks.values() if state.phase in STEPLESS_PHASES)
        before = self._phase
        self._phase = next(stepless, newest.phase)
        return self._phase != before

    # Commits and weights

    def _on_commit(self, state: RankState, packet: Packet, origin: RankOrigin) -> None:
        is_retry = state.retrying
        committed = packet.get("committed") is True
        state.on_vote(committed)
        if state.step is None:
            state.record_step(time.monotonic() - origin["age"])
        self._commits.count_vote(state, time.monotonic())
        if committed:
            self._return_to_training(state, origin)
        if origin["rank"] != 0:  # all ranks of a replica report the same vote
            return
        can_batch = not is_retry and isinstance(packet.get("step"), int)
        if self.batching and can_batch:
            self._progress.note_batched_commit()
            at = time.monotonic() - origin["age"]
            self._commits.batch_vote(state, packet, at, self._progress.loss_source(state))
        else:
            self._commits.send_vote(state, packet, origin, is_retry)

    def _return_to_training(self, state: RankState, origin: RankOrigin) -> None:
        """Ends a rank's checkpoint or evaluation phase, because it has committed."""
        if state.phase == CHECKPOINT:
            state.phase = TRAIN  # the controller assumes the same, so it needs no report
            self._update_host_phase(state)
        elif state.phase == EVAL:  # the script has not reported the end, and peers must not wait for it
            self._on_phase(state, TRAIN, origin)

    def _on_torchft_error(self, error: TorchftError) -> None:
        if self.batching:
            self._commits.hold_error(error)
        else:
            self.send(error)

    def _on_weights(self, packet: Packet, origin: RankOrigin) -> None:
        if int(packet["step"]) % self._weight_period == 0:
            checksums = self._checksums.setdefault((int(packet["quorum_id"]), int(packet["step"])), {})
            checksums[origin["rank"]] = _select(packet, "size", "whole", "fragments", "norm", "sums")

    @property
    def _weight_period(self) -> int:
        """Sync steps between reports of weight checksums.

        This is a power of two, as in train/runtime/monitors/weights.py, so that nodes with different periods still have
        steps in common.
        """
        if not self.batching:
            return 1
        elapsed = max(time.monotonic() - self._commits.first_vote_at, self.heartbeat_interval)
        steps = HEARTBEATS_PER_WEIGHT_REPORT * self.heartbeat_interval * self._commits.votes / elapsed
        return _next_power_of_two(max(1, round(steps)))

    # What the agent sends at intervals

    def heartbeat_fields(self) -> RankActivity:
        """Returns the summary of rank activity for the next heartbeat, and clears its timings and losses."""
        ranks = self._ranks.values()
        asking = self.activity.asking(time.monotonic())
        activity: RankActivity = {
            "waits": len(self.activity.waiting | asking),
            "asks": len(asking),
            "pace": self.activity.take_timings(),
            "optimizer_steps": max((state.optimizer_steps for state in ranks), default=0),
            "report_seconds": self._usual_report_seconds(),
        }
        if self.batching and self._quorum_id is not None:
            activity["quorum_id"] = self._quorum_id
        if self._losses:
            activity["losses"] = list(self._losses.items())
            self._losses = {}
        return activity

    def _usual_report_seconds(self) -> float:
        """Returns the median time between the steps of the first rank that reports any, or 0."""
        for state in self._ranks.values():
            if state.step_times:
                intervals = state.step_times.usual
                return round(median(intervals), 3) if intervals else 0.0
        return 0.0

    def flush(self, last: bool = False) -> None:
        """Sends pending errors, progress and weight checksums.

        Progress that a commit has already carried is skipped, unless `last` is set because a rank has exited.
        """
        self._commits.flush_error()
        self._progress.flush(time.monotonic(), last)
        self._flush_checksums()

    def _flush_checksums(self) -> None:
        checksums = self._checksums
        self._checksums = {}
        for (quorum_id, step), ranks in checksums.items():
            self.send(
                {"type": "weights", "attempt": self.attempt, "quorum_id": quorum_id, "step": step, "ranks": ranks}
            )

    def resend_progress(self) -> None:
        self._progress.resend(time.monotonic())


def _next_power_of_two(number: int) -> int:
    """Returns the smallest power of two that is at least `number`."""
    return 1 << (number - 1).bit_length()


def _select(packet: Packet, *names: str) -> Packet:
    return {name: packet.get(name) for name in names}


# --- Progress ---------------------------------------------------------------------------------------------------------


class _ProgressReports:
    """Sends the progress of the rank that has got furthest. `now` is monotonic time.

    Attributes:
        samples: How many messages `flush` has sent.
    """

    def __init__(self, attempt: int, ranks: Mapping[int, RankState], send: Callable[[Progress], None]) -> None:
        self._attempt = attempt
        self._ranks = ranks
        self._send = send
        self._total_steps: int | None = None
        self._total_is_unsent = False
        self._is_in_commits = False  # whether a batched commit has carried the progress since the last flush
        self.samples = 0

    def set_total_steps(self, total_steps: int) -> None:
        if total_steps != self._total_steps:
            self._total_steps = total_steps
            self._total_is_unsent = True

    def note_batched_commit(self) -> None:
        """Notes that a commit has carried the progress, so that the next flush need not."""
        self._is_in_commits = True

    def flush(self, now: float, last: bool) -> None:
        """Sends the progress that is new. With `last`, it does so even if a commit has carried it."""
        pending = {rank: state for rank, state in self._ranks.items() if not state.reported}
        commits_suffice = self._is_in_commits and not self._total_is_unsent and not last
        if pending and not commits_suffice:
            self.samples += 1
            self._total_is_unsent = False
            self._send_newest(pending, now)
            for state in pending.values():
                state.reported = True
        self._is_in_commits = False

    def resend(self, now: float) -> None:
        known = {rank: state for rank, state in self._ranks.items() if state.step is not None}
        if known:
            self._send_newest(known, now)

    def loss_source(self, first: RankState) -> RankState:
        """Returns `first`, or else any other rank with a loss: only the last pipeline stage knows it."""
        for state in (first, *self._ranks.values()):
            if state.loss is not None:
                return state
        return first

    def _tokens(self, first: RankState) -> int | None:
        """Returns the token count of `first`, or else of any other rank that has reported one."""
        for state in (first, *self._ranks.values()):
            if state.tokens is not None:
                return state.tokens
        return None

    def _send_newest(self, states: dict[int, RankState], now: float) -> None:
        """Sends the progress of the rank that has got furthest."""
        newest = max(states, key=lambda rank: (states[rank].step, states[rank].at))
        self._send(self._sample(newest, states[newest], now))

    def _sample(self, rank: int, state: RankState, now: float) -> Progress:
        source = self.loss_source(state)
        sample: Progress = {
            "type": "progress",
            "attempt": self._attempt,
            "rank": rank,
            "age": now - state.at,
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


# --- Commit votes -----------------------------------------------------------------------------------------------------


class _CommitReports:
    """Sends the votes of one attempt, each on its own or in a batch.

    A report includes the rank's latest progress and the number of training steps that it covers (`lost`). Those steps
    are lost if the vote fails, unless the next vote retries the same work (`again`).

    Attributes:
        votes: The number of votes of the rank that has voted most often.
        first_vote_at: The monotonic time of the first vote, and 0 before it.
    """

    def __init__(self, attempt: int, send: Callable[[Report], None], batch: Batch) -> None:
        self._attempt = attempt
        self._send = send
        self._batch = batch
        self._error: TorchftError | None = None
        self.votes = 0
        self.first_vote_at = 0.0

    def count_vote(self, state: RankState, now: float) -> None:
        """Updates the totals after a rank has voted."""
        self.votes = max(self.votes, state.votes)
        if not self.first_vote_at:
            self.first_vote_at = now

    def send_vote(self, state: RankState, packet: Packet, origin: RankOrigin, is_retry: bool) -> None:
        vote: Commit = {
            "type": "commit",
            "attempt": self._attempt,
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
        self._send(vote)

    def batch_vote(self, state: RankState, packet: Packet, at: float, loss_source: RankState) -> None:
        """Adds a vote at the monotonic time `at` to the batch. A failed vote carries the error that is held."""
        committed = packet.get("committed") is True
        error = ""
        if not committed and self._error is not None:
            error = str(self._error["error"])
        if error:
            self._error = None
        last_loss = None
        if loss_source.loss is not None and loss_source.loss_step is not None:
            last_loss = loss_source.loss_step, loss_source.loss
        commit = Commits(
            first=packet["step"],
            last=packet["step"],
            began=at,
            ended=at,
            quorum_id=packet.get("quorum_id"),
            committed=committed,
            train=None if state.step is None else (state.step, state.step),
            lost=state.steps_voted_on,
            loss=loss_source.loss,
            last_loss=last_loss,
            tokens=state.tokens,
            error=error,
        )
        self._batch(commit, self._attempt, state.votes)

    def hold_error(self, error: TorchftError) -> None:
        """Keeps the most specific error for the next failed vote or flush."""
        if self._error is None or specificity(str(error["error"])) > specificity(str(self._error["error"])):
            self._error = error

    def flush_error(self) -> None:
        if self._error is not None:
            error = self._error
            self._error = None
            self._send(error)
