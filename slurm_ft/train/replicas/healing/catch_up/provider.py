"""A training rank's side of the catch-up: tracks its progress, and answers the queries of joining peers.

A query is a JSON object. The response is this rank's `PeerStatus`, and these keys ask for more:

    prefetch   whether the replica `joiner` wants the state to be offered (offers.py)
    copy       the training step at which to copy the local state (offers.py)
    summary    whether the response is to include the summary
"""

from __future__ import annotations

import dataclasses
import time
import weakref
from collections import deque
from typing import Any

from slurm_ft.train.replicas import survivors
from slurm_ft.train.replicas.healing.catch_up.directory import Directory, PeerStatus
from slurm_ft.train.replicas.healing.catch_up.interval import CatchUpManager
from slurm_ft.train.replicas.healing.catch_up.offers import LocalCopies, StateOffer
from slurm_ft.train.replicas.sync_state import SyncPhase
from slurm_ft.train.state.codec import serialize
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


class Provider:
    """Passes the queries of joining peers, and the events of the training, to the parts that serve those peers.

    The transport's threads answer the queries, and only record what a peer wants. The training thread then acts on
    that in `count_step` and `offer`, at points where the state is consistent.

    Attributes:
        summary: A small value that describes the state to joining peers, or None.
    """

    def __init__(self, manager: CatchUpManager, directory: Directory) -> None:
        owner: CatchUpManager = weakref.proxy(manager)  # a dropped Manager must stop its heartbeats
        self.summary: Any = None
        self._state_offer = StateOffer(owner, directory.transport)
        self._copies = LocalCopies(owner, directory.transport)
        self._status = OwnStatus(owner, directory, self._state_offer, self._copies)
        directory.transport.answer_queries(self._answer)
        directory.publish()

    @property
    def step_seconds(self) -> float:
        """The usual time of a training step, or 0 if it is unknown."""
        return self._status.step_seconds

    @property
    def interval_seconds(self) -> float:
        """The usual time between two sync steps, or 0 if it is unknown."""
        return self._status.interval_seconds

    # -- events of the training

    def count_step(self) -> None:
        """Records the end of a training step, and copies the local state if a peer has asked for one of this step."""
        ended_step = self._status.training_steps + 1
        self._status.time_step()
        self._copies.after_step(ended_step)
        self._status.training_steps = ended_step  # last, because a joiner that sees this step expects its copy

    def copy_early(self) -> None:
        """Takes the copy of the current training step before its end, for which this rank may need the joiner."""
        if not self._status.being_healed:
            self._copies.after_step(self._status.training_steps + 1)

    def offer(self) -> None:
        """Serves the state in place until the next vote, if a peer wants it."""
        self._state_offer.make_if_wanted()

    def on_quorum(self, heal: bool) -> None:
        """Records whether the new quorum heals this rank. It runs in torchft's quorum thread."""
        self._status.being_healed = heal

    def on_vote(self) -> None:
        """Withdraws the offer, because the optimizer is about to change the tensors that it serves."""
        self._status.being_healed = False
        self._state_offer.withdraw()

    # -- queries of joining peers

    def _answer(self, query: dict[str, Any]) -> dict[str, Any]:
        """Returns the response to a query, which is empty if the program has dropped its Manager."""
        self._record_requests(query)
        summary = ""
        if query.get("summary") and self.summary is not None:
            summary = serialize(self.summary)
        try:
            status = self._status.describe(summary)
        except ReferenceError:
            return {}
        return dataclasses.asdict(status)

    def _record_requests(self, query: dict[str, Any]) -> None:
        if query.get("prefetch"):
            self._state_offer.request(query.get("joiner"))
        elif "prefetch" in query:
            self._state_offer.cancel_request(query.get("joiner"))
        if query.get("copy") is not None:
            self._copies.request(query["copy"])
