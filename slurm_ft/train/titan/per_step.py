"""A training step of `titan --mode per-step`: quorum, passes, roll call, all-reduce, vote and update.

While the quorum stays the same, a step is *overlapped*. The gradients are averaged during the last backward pass
(averaging.py). The host, which is ahead of the GPU, meanwhile clips them, prepares the vote and reads the next batches.
Only then does it wait for the GPU, and the roll call shows whether the average is valid. If not, the vote fails, which
discards nothing but gradients, and the step is repeated without overlap.

In a new quorum nothing crosses replicas until the passes are over. A healing replica fetches its state in that time,
and adds zeros. If it needs longer, its peers wait for the roll call on the host, with none of the model's collectives
pending.

That wait does not count against `comm.train_timeout_seconds`. The healing replica runs a pass of its own only if its
peers could not commit without it.

A step that torchtitan's `sdc_replayer` may check in any member is not overlapped either. After a mismatch, all members
vote against the step, and repeat it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from slurm_ft.train.replicas.collectives import failed_in_any_rank, flatten, sum_across, unflatten_into
from slurm_ft.train.state.shards import parameters_of
from slurm_ft.train.titan.averaging import GradientAverager
from slurm_ft.train.titan.sync import SyncManager

if TYPE_CHECKING:  # the simulation runs this step without torchtitan
    from slurm_ft.train.titan.local_step import LocalStep
    from slurm_ft.train.titan.replica import TitanReplica

logger = logging.getLogger(__name__)


class Totals(NamedTuple):
    """The sums of a roll call, in the order of its numbers.

    `used` counts for each parameter the replicas that have a gradient for it. `extra` is what the caller has added.
    """

    nonfinite: float
    weight: float
    loss: float
    mismatches: float
    used: list[float]
    extra: list[float]


class PerStep:
    """Each replica trains its own batches. One with a non-finite gradient is left out of the average."""

    def __init__(
        self, trainer: TitanReplica, manager: SyncManager, local: LocalStep, invalidate: Callable[[], None]
    ) -> None:
        """`invalidate` keeps the next attempt from resuming from the live state."""
        self._invalidate = invalidate
        self._trainer = trainer
        self._manager = manager
        self._local = local
        self._parameters = parameters_of(trainer.optimizers)
        self._averager = GradientAverager(manager, trainer.device, self._parameters, trainer.overlappable_units())
        self._last_members: list[int] = []  # of the last commit; a healed replica gets its donor's
        self._nonfinite_step: int | None = None  # the last step in which this replica's gradient was not finite
        self._saw_nonfinite = False  # in any member, during the latest try
        self._steady_steps = 0  # in a row, including the current one
        self._weight: Any = 0.0  # of this replica's gradient in the average
        manager.register_state_dict_fn("members", self._load_members, lambda: self._last_members)

    def _load_members(self, members: list[int]) -> None:
        self._last_members = members

    def train(self, batches: Iterator[Any]) -> None:
        """Tries one training step. The trainer repeats it on the same data unless it commits."""
        manager = self._manager
        local = self._local
        manager.start_quorum()
        self._steady_steps = self._steady_steps + 1 if manager.is_steady else 0
        overlapped_passes = self._overlapped_passes(follows_nonfinite=self._saw_nonfinite)
        local.begin(may_replay=not overlapped_passes)
        self._averager.begin(overlapped_passes)
        self._weight = 0.0
        self._saw_nonfinite = False
        totals = None
        if manager.warming_up:
            self._warm_up(batches)
        elif overlapped_passes:
            totals = self._train_overlapped(batches, overlapped_passes)
        elif not self._failed():
            totals = self._train_in_sequence(batches)
        manager.contributes = bool(self._weight)
        if not manager.should_commit():
            if overlapped_passes:
                self._find_culprit()
            local.discard()
            return
        assert totals is not None
        self._last_members = self._members
        self._conclude(totals)
        if totals.weight:
            self._averager.drop_unused(totals.used)
            local.apply()
        elif self._saw_nonfinite:
            logger.warning("step %d gets no update: its gradient is not finite", self._trainer.step)

    # -- who computes

    @property
    def _members(self) -> list[int]:
        """The replica numbers of the quorum, in its order."""
        return [int(name.partition(":")[0].rpartition("_")[2]) for name in self._manager.last_quorum.replica_ids]

    def _overlapped_passes(self, follows_nonfinite: bool) -> int:
        """Returns the passes of this step if it is overlapped, or else 0. That is equal in all ranks of all members."""
        # A member's replays begin when it loads a state, which it does only outside a steady quorum.
        is_past_replays = self._steady_steps > self._local.replay.steps
        may_overlap = self._averager.can_overlap and is_past_replays and not follows_nonfinite
        return self._common_passes() if may_overlap else 0

    def _common_passes(self) -> int:
        """Returns how many passes each member of a steady quorum runs, or 0 if they may differ."""
        trainer = self._trainer
        return trainer.gradient_accumulation_steps if trainer.all_have_data else 0

    def _workers(self) -> list[int]:
        """Returns the members that compute. One that is being healed does so only if its peers have waited for it."""
        members = self._members
        trainer = self._trainer
        if not self._manager.heals_a_member:
            return members
        known = set(trainer.group.broadcast(lambda: self._last_members))  # ranks may have different donors
        if self._manager.last_quorum.max_replica_rank is not None:
            known.add(trainer.info.replica)
        workers = [replica for replica in members if replica in known]
        return workers if len(workers) >= trainer.config.fault_tolerance.min_replica_size else members

    # -- an overlapped step

    def _train_overlapped(self, batches: Iterator[Any], passes: int) -> Totals | None:
        """Leaves the clipped average in the gradients. Returns the roll call, or None if the step has failed.

        The ranks of a replica take the same path through it even if only some have an error, which the vote then shows.
        """
        manager = self._manager
        local = self._local
        averager = self._averager
        self._compute_usual_share(batches)
        averager.finish()
        self._weigh_on_device()
        self._sum_expert_counts()
        is_finite = local.is_finite_on_device(averager.own_norms, self._weight)
        local.clip()
        exchange = manager.prepare_exchange()  # takes the data position, so it precedes the read
        with manager.working():
            local.read_ahead(passes)
        # From here on, the host waits for the GPU, and then the GPU for the host.
        own = self._own_answer(~is_finite, [averager.missed_a_gradient, *averager.arrivals()])
        manager.contributes = bool(self._weight)
        sums = exchange.run(own)
        if sums is None:
            return None
        totals = self._totals(sums)
        missed_gradients, *arrivals = totals.extra
        averager.reorder(arrivals)
        if totals.nonfinite:  # it is in every replica's gradient by now
            manager.reject("a replica has a non-finite gradient")
        elif missed_gradients:
            manager.reject("a gradient came after its all-reduce had begun, so this step is repeated without overlap")
        return totals

    def _find_culprit(self) -> None:
        """Notes after a failed vote whether this replica's own gradient was not finite. The retry's may be."""
        self._check(self._averager.own_norms)

    def _compute_usual_share(self, batches: Iterator[Any]) -> None:
        self._local.compute(batches, self._trainer.gradient_accumulation_steps)
        self._weight = 1.0

    def _weigh_on_device(self) -> None:
        """Turns the plain average into the weighted one, without waiting for the GPU. Here, all weights are 1."""

    # -- a step without overlap

    def _warm_up(self, batches: Iterator[Any]) -> None:
        if not self._trainer.is_idle():
            self._local.compute(batches, 1)

    def _train_in_sequence(self, batches: Iterator[Any]) -> Totals | None:
        """Leaves the weighted average in the gradients. Returns the last roll call, or None if the step has failed."""
        totals = self._compute(batches)
        if totals and totals.weight:
            self._averager.finish()
            factor = self._manager.num_participants() / totals.weight  # torchft has divided by all participants
            if factor != 1:
                self._averager.scale(factor)
            self._sum_expert_counts()
        return totals

    def _compute(self, batches: Iterator[Any]) -> Totals | None:
        """Computes this replica's gradient. Returns the last roll call, or None if the step has failed."""
        trainer = self._trainer
        if trainer.info.replica in self._workers() and not trainer.is_idle():
            self._compute_usual_share(batches)
        return self._roll_call(self._check())

    def _check(self, gradients: list[torch.Tensor] | None = None) -> bool:
        """Returns whether this replica's own gradient is finite, and drops it if not. All ranks call it together.

        `gradients` stands in for those of the parameters.
        """
        local = self._local
        if local.is_finite(gradients, float(self._weight) or 1.0):
            return True
        if not local.has_finite_weights():
            local.count_nonfinite()
            self._invalidate()
            raise FloatingPointError(f"this replica's weights are not finite at step {self._trainer.step}")
        self._nonfinite_step = self._trainer.step
        self._drop()
        return False

    def _drop(self) -> None:
        self._local.discard()
        self._weight = 0.0

    def _failed(self) -> bool:
        return failed_in_any_rank(self._manager, self._trainer.group)

    def _roll_call(self, finite: bool, extra: Sequence[float] = ()) -> Totals | None:
        """Sums what each member has computed. Returns None if the step has failed."""
        sums = sum_across(self._manager, self._own_answer(not finite, extra)).tolist()
        if self._failed():
            return None
        totals = self._totals(sums)
        if totals.mismatches:
            self._manager.reject("a replica's passes gave another result in their replay")
            return None
        return totals

    # -- both

    def _own_answer(self, nonfinite: bool | torch.Tensor, extra: Sequence[float]) -> torch.Tensor:
        """Returns this replica's term of the roll call, on the device."""
        scalars = [nonfinite, self._weight, self._local.loss]  # they may be on the device already
        numbers = [*(0.0 for _ in scalars), self._local.replay.has_mismatch, *self._averager.used(), *extra]
        answer = torch.tensor(numbers, dtype=torch.float64, device=self._trainer.device)
        for index, value in enumerate(scalars):
            answer[index].fill_(value)
        return answer

    def _totals(self, sums: list[float]) -> Totals:
        nonfinite, weight, loss, mismatches, *rest = sums
        self._saw_nonfinite |= bool(nonfinite)
        parameters = len(self._parameters)
        return Totals(nonfinite, weight, loss, mismatches, rest[:parameters], rest[parameters:])

    def _sum_expert_counts(self) -> None:
        if counts := self._local.expert_counts:
            own = flatten([count.to(self._trainer.device, torch.float64) for count in counts])
            unflatten_into(sum_across(self._manager, own), counts)

    def _conclude(self, totals: Totals) -> None:
        """Runs between the commit and the update."""
        if self._nonfinite_step == self._trainer.step:
            self._local.count_nonfinite()
        elif self._weight:
            self._local.streak.reset()
        if totals.weight and not self._weight:  # it has no loss of its own to log
            self._local.loss.fill_(totals.loss / totals.weight)
