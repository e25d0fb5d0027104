"""Reports a replica's commit votes, and the errors of torchft that explain the failed ones."""

from __future__ import annotations

from collections.abc import Callable

from slurm_ft.agent.rank_state import RankState
from slurm_ft.core.commits import Commits
from slurm_ft.core.vote_errors import specificity
from slurm_ft.wire.protocol import Commit, Packet, RankOrigin, Report, TorchftError

Batch = Callable[[Commits, int, int], None]
"""Queues commits for a batched report, given the attempt and its number of votes so far."""


class CommitReports:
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
