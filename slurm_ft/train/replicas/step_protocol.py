"""The protocol by which replicas average their gradients in each training step.

A *try* is one pass through it, up to a vote. `titan` (titan/per_step.py) and ReplicatedOptimizer
(optimizer/sync_step.py) run the passes, and call these parts:

1. The quorum. It is *steady* if its members have committed the previous step together. In any other, a member may be
   new or have been healed. With a constant batch, the members then `divide_batch`.
2. The all-reduces of the gradients (overlap.py). Only a steady quorum starts them during the backward pass, because a
   new member does not know their order.
3. The `tally`, one small all-reduce in which each member reports on its gradient (exchange.py). All members judge the
   same reports, so they reject a step together. It also gives them one order for the next all-reduces. Where `titan`
   does not overlap, it tallies before the all-reduces, and so leaves out a gradient that is not finite.
4. The `vote`. After a commit, the optimizer applies the average.

Each rank runs the protocol with the same rank of the other replicas, and errors reach single ranks. So whatever leads
to a collective within the replica may depend only on the quorum, the vote, or what the ranks have told each other.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch

from slurm_ft.train.replicas.batch_division import MemberStatus, assign
from slurm_ft.train.replicas.collectives import failed_in_any_rank
from slurm_ft.train.replicas.exchange import Exchange, Number
from slurm_ft.train.replicas.manager import Manager
from slurm_ft.train.replicas.overlap import BucketReducer
from slurm_ft.train.runtime.communication.collectives import ReplicaGroup

NONFINITE = "a replica has a non-finite gradient"


@dataclass(frozen=True)
class Tally:
    """What the members of a quorum have reported in a try.

    Attributes:
        weights: For each member, the weight of its gradient in the average, or 0 if it has none.
        nonfinite: For each member, whether its gradient was not finite.
        details: For each member, the numbers that the front end has added.
        is_outdated: Whether any member's gradient has changed after its all-reduce had begun.
        users: For each parameter, how many members have a gradient for it.
        flags: The sum of the members' flags.
    """

    weights: list[float]
    nonfinite: list[bool]
    details: list[list[float]]
    is_outdated: bool
    users: list[float]
    flags: list[float]

    @property
    def weight(self) -> float:
        return sum(self.weights)


class StepProtocol:
    """This rank's side of the protocol.

    Attributes:
        steady_steps: How many tries in a row have had a steady quorum, including the current one.
    """

    def __init__(self, manager: Manager, reducer: BucketReducer, exchange: Exchange) -> None:
        self._manager = manager
        self._reducer = reducer
        self._exchange = exchange
        self._committed_in: int | None = None  # the quorum of the last vote, if it has committed
        self.steady_steps = 0

    @property
    def may_be_steady(self) -> bool:
        """Whether the next quorum can be steady."""
        return self._committed_in is not None

    def is_steady(self) -> bool:
        """Returns whether the quorum that has formed is steady.

        All its members agree on that, because a restart or a failed vote in any of them changes the quorum ID.
        """
        if not self.may_be_steady:
            return False
        quorum = self._manager.last_quorum
        return quorum.quorum_id == self._committed_in and not heals_a_member(self._manager)

    def begin(self) -> None:
        """Begins a try, once its quorum has formed."""
        self.steady_steps = self.steady_steps + 1 if self.is_steady() else 0

    def tally(
        self, weight: Number, nonfinite: Number, details: Sequence[Number], flags: torch.Tensor | None = None
    ) -> Tally | None:
        """Exchanges the reports, and whatever is attached to the exchange. Returns None if the step has failed.

        The host waits here for the GPU, and the GPU then idles until the optimizer starts. No all-reduce of gradients
        may be pending, because the members also agree on the order of the next ones.
        """
        reducer = self._reducer
        used = reducer.used()
        arrivals = reducer.arrivals()
        received = self._exchange.run([weight, nonfinite, reducer.is_outdated, *details], [*used, *arrivals], flags)
        if received is None:
            return None
        rows, sums = received
        first_flag = len(used) + len(arrivals)
        reducer.reorder(sums[len(used) : first_flag])
        return Tally(
            weights=[row[0] for row in rows],
            nonfinite=[bool(row[1]) for row in rows],
            is_outdated=any(row[2] for row in rows),
            details=[row[3:] for row in rows],
            users=sums[: len(used)],
            flags=sums[first_flag:],
        )

    def vote(self) -> bool:
        """Votes on the try with the other ranks of this replica, and returns whether it commits."""
        self._committed_in = None
        committed = bool(self._manager.should_commit())
        if committed:
            self._committed_in = self._manager.last_quorum.quorum_id
        return committed


def heals_a_member(manager: Manager) -> bool:
    """Returns whether a member of the last quorum is behind the others."""
    quorum = manager.last_quorum
    return bool(quorum.max_world_size < quorum.replica_world_size)


class Division(NamedTuple):
    """This member's micro-batches, or None if no member can compute, and the highest `rejections` of any member."""

    share: set[int] | None
    rejections: int


def divide_batch(
    manager: Manager, ranks: ReplicaGroup, device: torch.device, own: MemberStatus, count: int, rejections: int
) -> Division | None:
    """Divides `count` micro-batches among the members of the quorum. All `ranks` of the replica call it together.

    `rejections` is how often this member has seen the step give a non-finite gradient. Returns None if the step has
    failed, and rejects it if no member can compute.
    """
    received = Exchange(manager, device).run([rejections, *own.row(count)])
    if failed_in_any_rank(manager, ranks) or received is None:
        return None
    shares = assign([MemberStatus.from_row(row[1:]) for row in received.rows], count)
    most_rejections = int(max(row[0] for row in received.rows))
    if shares is None:
        manager.reject("no replica is ready to compute this step")
        return Division(None, most_rejections)
    return Division(shares[manager.last_quorum.replica_rank], most_rejections)
