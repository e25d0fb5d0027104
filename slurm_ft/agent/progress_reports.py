"""Samples the progress of a node's ranks for the controller."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from slurm_ft.agent.rank_state import RankState
from slurm_ft.wire.protocol import Progress


class ProgressReports:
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
