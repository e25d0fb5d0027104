"""Keeps track of a rank's progress, and describes it to joining peers."""

from __future__ import annotations

import time
from collections import deque

from slurm_ft.train.replicas import survivors
from slurm_ft.train.replicas.healing.catch_up.copies import LocalCopies
from slurm_ft.train.replicas.healing.catch_up.directory import Directory, PeerStatus
from slurm_ft.train.replicas.healing.catch_up.offers import StateOffer
from slurm_ft.train.replicas.healing.catch_up.owner import CatchUpManager
from slurm_ft.train.replicas.sync_state import SyncPhase
from slurm_ft.util.statistics import median_low

TIMED_STEPS = 9
"""The usual time of a training step is the median of so many recent ones."""


class OwnStatus:
    """The source of this rank's `PeerStatus`.

    The transport's threads call `describe` while the training goes on. So a status may mix two steps, which only costs
    a joiner time.

    Attributes:
        training_steps: The training steps that this process has completed.
        being_healed: Whether the current quorum heals this rank.
    """

    def __init__(self, manager: CatchUpManager, directory: Directory, offer: StateOffer, copies: LocalCopies) -> None:
        self._owner = manager
        self._directory = directory
        self._offer = offer
        self._copies = copies
        self.training_steps = 0
        self.being_healed = False
        self._stepped_at = time.monotonic()
        # No lock: CPython appends to a deque and copies it atomically.
        self._step_times: deque[float] = deque(maxlen=TIMED_STEPS)

    def time_step(self) -> None:
        """Records how long the training step that has just ended took."""
        now = time.monotonic()
        self._step_times.append(now - self._stepped_at)
        self._stepped_at = now

    @property
    def step_seconds(self) -> float:
        """The usual time of a training step, or 0 before the first."""
        step_times = list(self._step_times)
        return median_low(step_times) if step_times else 0.0

    @property
    def interval_seconds(self) -> float:
        """The usual time between two sync steps, or 0 before the first training step."""
        interval = self._owner.interval
        steps = 1 if interval is None else interval.sync.interval
        return self.step_seconds * steps

    def describe(self, summary: str) -> PeerStatus:
        """Returns the current status. Raises ReferenceError if the program has dropped its Manager."""
        manager = self._owner
        transport = self._directory.transport
        return PeerStatus(
            replica=self._directory.replica,
            address=transport.metadata(),
            training=self._is_training(),
            voted=manager.sync_step_state.syncs > 0,
            step=manager.current_step(),
            training_steps=self.training_steps,
            step_seconds=self.step_seconds,
            interval_seconds=self.interval_seconds,
            steps_left=1 if manager.interval is None else manager.interval.steps_left,
            waiting_seconds=_waiting_seconds(),
            offered=self._offer.step,
            copies=self._copies.results(),  # read after `training_steps`, so that it has the copies of all those steps
            saving=manager.saving,
            healing=self.being_healed,
            receiving=transport.receiving,
            summary=summary,
        )

    def _is_training(self) -> bool:
        has_begun = self.training_steps > 0 or self._owner.sync_step_state.phase is not SyncPhase.STARTED
        return has_begun and not self._owner.sync_step_state.catching_up


def _waiting_seconds() -> float:
    since = survivors.waiting_since()
    return 0.0 if since is None else time.monotonic() - since
