"""Connects a Manager to the parts of the catch-up, which serve joining peers and fetch a state while it joins."""

from __future__ import annotations

from typing import Any

import torch

from slurm_ft.train.replicas.healing.catch_up.directory import Directory
from slurm_ft.train.replicas.healing.catch_up.interval import Interval
from slurm_ft.train.replicas.healing.catch_up.joiner import Joiner
from slurm_ft.train.replicas.healing.catch_up.provider import Provider
from slurm_ft.train.state.codec import deserialize


class CatchUp:
    """The catch-up of a Manager outside a run, or of a rank's second Manager. It knows no peers, and does nothing."""

    has_peers = False

    @property
    def step_seconds(self) -> float:
        """The usual time of a training step, or 0 if it is unknown."""
        return 0.0

    @property
    def peer_seconds(self) -> float:
        """The time between the sync steps of the peers that this replica has joined, or 0."""
        return 0.0

    def peer_summary(self) -> Any:
        """Returns the summary that a training peer has last offered, or None."""
        return None

    def peer_step(self) -> int | None:
        """Returns the sync step of the training that this replica is joining, or None."""
        return None

    def peer_copy(self, size: int) -> dict[str, torch.Tensor] | None:
        """Returns a training peer's `tensors_to_copy`, which have about `size` bytes, or None."""
        return None

    def peers_have_gone_on(self, step: int) -> bool:
        """Returns whether a peer has begun a sync step after the first `step`, or that cannot be known."""
        return True

    def copy_early(self) -> None:
        """Takes a copy that a joining peer has requested of the current training step."""

    def transfer_is_moving(self, ranks_per_replica: int) -> bool:
        """Returns whether a state transfer makes progress."""
        return False

    def needs_warm_up(self) -> bool:
        """Returns whether this replica joins its peers, and should compile before it does."""
        return False

    def train_in_intervals(self, interval: Interval) -> None:
        """Prepares the transport for the state of DiLoCo or LocalSGD."""

    def offer(self, summary: Any) -> None:
        """Lets joining peers fetch this rank's state and its `summary` until the next vote."""

    def count_step(self) -> None:
        """Records the end of a training step."""

    def prefetch_for_step(self) -> None:
        """Starts to fetch the peers' state before this replica's first quorum, in per-step training."""

    def prefetch_for_interval(self, interval: Interval) -> None:
        """Fetches the peers' state after this replica's first local step, and waits until they are about to sync."""

    def before_quorum(self, passes_follow: bool) -> float:
        """Offers the state if the passes follow the quorum. Returns the seconds between sync steps, or 0 if unknown."""
        return 0.0

    def after_local_step(self) -> None:
        """Forgets the copy of a peer's inner optimizer, because a later heal needs a newer one."""

    def on_failed_vote(self) -> None:
        """Tells the transport that the vote has failed."""

    def after_vote(self) -> None:
        """Tells the provider that the vote is over."""

    def shutdown(self, wait: bool) -> None:
        """Closes the transport."""


class PeerCatchUp(CatchUp):
    """The catch-up of a rank's first Manager in a run.

    Attributes:
        provider: Offers this rank's state to joining peers.
        joiner: Fetches a peer's state. It exists only if the peers were training at the start.
    """

    has_peers = True

    def __init__(self, directory: Directory, provider: Provider, joiner: Joiner | None) -> None:
        self._directory = directory
        self.provider = provider
        self.joiner = joiner

    @property
    def step_seconds(self) -> float:
        return self.provider.step_seconds

    @property
    def peer_seconds(self) -> float:
        return self.joiner.peer_interval if self.joiner else 0.0

    def peer_summary(self) -> Any:
        for peer in self._directory.training_peers(summary=True):
            if peer.summary:
                return deserialize(peer.summary, "summary")
        return None

    def peer_step(self) -> int | None:
        if self.joiner is None:
            return None
        peer = self.joiner.leading_peer()
        return peer.step if peer else None

    def peer_copy(self, size: int) -> dict[str, torch.Tensor] | None:
        return None if self.joiner is None else self.joiner.fetch_step_copy(size)

    def peers_have_gone_on(self, step: int) -> bool:
        peers = self._directory.training_peers()
        return any(peer.step > step or (peer.step == step and peer.waiting_seconds > 0) for peer in peers)

    def copy_early(self) -> None:
        self.provider.copy_early()

    def transfer_is_moving(self, ranks_per_replica: int) -> bool:
        return self._directory.transfer_is_moving(ranks_per_replica)

    def needs_warm_up(self) -> bool:
        return self.joiner is not None and self.joiner.needs_warm_up()

    def train_in_intervals(self, interval: Interval) -> None:
        transport = self._directory.transport
        transport.local_tensors = interval.local_tensors
        transport.pickles_state = False  # a prefetch needs the tensors in place

    def offer(self, summary: Any) -> None:
        self.provider.summary = summary
        self.provider.offer()

    def count_step(self) -> None:
        self.provider.count_step()

    def prefetch_for_step(self) -> None:
        if self.joiner is not None:
            self.joiner.before_first_quorum()

    def prefetch_for_interval(self, interval: Interval) -> None:
        if self.joiner is not None:
            self.joiner.after_first_step(interval)

    def before_quorum(self, passes_follow: bool) -> float:
        own_seconds = self.provider.interval_seconds
        peer_seconds = self.peer_seconds
        if passes_follow:  # the state stays the same during them
            self.provider.offer()
            self._directory.transport.overlap = peer_seconds if peer_seconds else own_seconds
        return max(own_seconds, peer_seconds)

    def after_local_step(self) -> None:
        self._directory.transport.has_local_state = False

    def on_failed_vote(self) -> None:
        self._directory.transport.on_failed_vote()

    def after_vote(self) -> None:
        self.provider.on_vote()

    def shutdown(self, wait: bool) -> None:
        self._directory.transport.shutdown(wait)
