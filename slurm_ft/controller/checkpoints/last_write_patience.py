"""Decides when a run that is ending gives up the state that only the keepers have."""

from __future__ import annotations

import signal
import time
from dataclasses import dataclass

from slurm_ft.controller.checkpoints.held_states import Write, write_patience
from slurm_ft.controller.checkpoints.save_deadline import SaveDeadline
from slurm_ft.controller.loop import Supervisor
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import Policy

CANCELLED_TIMEOUT = 5.0
HURRIED_TIMEOUT = 60.0
"""Seconds that a write may continue once the run has been cancelled, or has been signaled while it was stopping."""


@dataclass(frozen=True)
class Failure:
    """Since when the state cannot be written, and the latest error."""

    since: float
    error: str


class Patience:
    """Decides for how long the run waits for its last write, which has just begun. Times are from time.monotonic()."""

    def __init__(self, policy: Policy, supervisor: Supervisor, deadline: SaveDeadline) -> None:
        self._policy = policy
        self._supervisor = supervisor
        self._deadline = deadline
        self._stopper = deadline.stopper
        self._started_at = time.monotonic()
        self._stop_at_start = supervisor.state.stop
        self._hurried_since: float | None = None

    def notice_hurry(self, now: float) -> None:
        """Starts the shorter timeout once the run has been cancelled or signaled. Neither is ever taken back."""
        if self._hurried_since is None and (self._stopper.effects.cancelled or self._stopper.hurried):
            self._hurried_since = now

    def why_give_up(self, running: list[Write], failure: Failure | None, now: float) -> str | None:
        """Returns why the run must end without its state in storage, or None if it can wait on."""
        if self._hurried_since is not None:
            timeout = CANCELLED_TIMEOUT if self._stopper.effects.cancelled else HURRIED_TIMEOUT
            if now - self._hurried_since > timeout:
                return "the run was cancelled"
        if self._deadline.endangers_requeue():
            return "the job would have missed its requeue"
        if failure is not None and not running:
            has_held_enough = now - failure.since > self._policy.outage_timeout
            if has_held_enough or not self.may_hold():
                return failure.error
            return None
        idle = now - max((write.active_at for write in running), default=self._started_at)
        if idle > write_patience(self._policy):
            return f"the write made no progress for {idle:.0f} s"
        return None

    def may_hold(self) -> bool:
        """Returns whether the run may stay alive for a state that cannot be written yet."""
        if not self._policy.outage_timeout or self._stopper.hurried:
            return False
        return not self._is_cancelled_by_signal()

    def _is_cancelled_by_signal(self) -> bool:
        """Returns whether SIGTERM has stopped the run, or another signal has arrived during the last write."""
        state = self._supervisor.state
        # `slurm-ft stop` asks for the state to be saved, so it never gives the state up.
        if state.stop_code <= 128 or state.stop_reason is Reason.USER_STOP:
            return False
        return state.stop_code == 128 + signal.SIGTERM or state.stop != self._stop_at_start
