"""Passes the queries of joining peers, and the events of this rank's training, to the parts that serve those peers.

A query is a JSON object. The response is this rank's `PeerStatus`, and these keys ask for more:

    prefetch   whether the replica `joiner` wants the state to be offered (offers.py)
    copy       the training step at which to copy the local state (copies.py)
    summary    whether the response is to include the summary
"""

from __future__ import annotations

import dataclasses
import weakref
from typing import Any

from slurm_ft.train.replicas.healing.catch_up.copies import LocalCopies
from slurm_ft.train.replicas.healing.catch_up.directory import Directory
from slurm_ft.train.replicas.healing.catch_up.offers import StateOffer
from slurm_ft.train.replicas.healing.catch_up.owner import CatchUpManager
from slurm_ft.train.replicas.healing.catch_up.status import OwnStatus
from slurm_ft.train.state.codec import serialize


class Provider:
    """A training rank's side of the catch-up.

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
