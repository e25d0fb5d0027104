"""`titan`'s side of the step protocol (replicas/step_protocol.py). The quorum precedes the passes.

In a steady quorum, a step is *overlapped*. The gradients are averaged in place during the last backward pass
(averaging.py). The host, which is ahead of the GPU, meanwhile clips them, prepares the vote and reads the next batches.
Only then does it wait for the GPU, and the tally shows whether the average is valid. If not, the vote fails, which
discards nothing but gradients, and the step is repeated without overlap.

In a new quorum nothing crosses replicas until the passes are over. A healing replica fetches its state in that time,
and adds zeros. If it needs longer, its peers wait for the tally on the host, with none of the model's collectives
pending.

That wait does not count against `comm.train_timeout_seconds`. The healing replica runs a pass of its own only if its
peers could not commit without it.

A step that torchtitan's `sdc_replayer` may check in any member is not overlapped either. After a mismatch, all members
vote against the step, and repeat it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import torch

from slurm_ft.train.replicas.collectives import failed_in_any_rank, flatten, sum_across, unflatten_into
from slurm_ft.train.replicas.step_protocol import NONFINITE, StepProtocol, Tally
from slurm_ft.train.state.shards import parameters_of
from slurm_ft.train.titan.averaging import GradientAverager
from slurm_ft.train.titan.sync import SyncManager
from slurm_ft.train.titan.workload import OwnGradient, Workload

if TYPE_CHECKING:  # the simulation runs this step without torchtitan
    from slurm_ft.train.titan.local_step import LocalStep
    from slurm_ft.train.titan.replica import TitanReplica

logger = logging.getLogger(__name__)


class PerStep:
    """Runs training steps that average the replicas' gradients."""

    def __init__(
        self,
        trainer: TitanReplica,
        manager: SyncManager,
        local: LocalStep,
        invalidate: Callable[[], None],
        workload: type[Workload] = Workload,
    ) -> None:
        """`invalidate` keeps the next attempt from resuming from the live state."""
        self._trainer = trainer
        self._manager = manager
        self._local = local
        parameters = parameters_of(trainer.engine.optim.optimizers)
        self._averager = GradientAverager(manager, trainer.engine.device, parameters, trainer.overlappable_units())
        self._protocol = StepProtocol(manager, self._averager, manager.exchange)
        self._gradient = OwnGradient(trainer, local, invalidate)
        self._workload = workload(trainer, manager, local, self._protocol, self._gradient)

    def train(self, batches: Iterator[Any]) -> None:
        """Tries one training step. The trainer repeats it on the same data unless it commits."""
        manager = self._manager
        manager.start_quorum()
        overlapped_passes = self._begin()
        tally = None
        if manager.warming_up:
            self._workload.warm_up(batches)
        elif overlapped_passes:
            tally = self._train_overlapped(batches, overlapped_passes)
        elif not failed_in_any_rank(manager, self._trainer.group):
            tally = self._train_in_sequence(batches)
        manager.contributes = bool(self._gradient.weight)
        if self._protocol.vote():
            assert tally is not None
            self._update(tally)
            return
        if overlapped_passes:
            # Notes now whether this replica's own gradient was not finite, because that of the retry may be finite.
            self._gradient.check(self._averager.own_norms)
        self._local.discard()

    def _begin(self) -> int:
        """Begins a try in the current quorum. Returns its number of passes if it is overlapped, or else 0."""
        self._protocol.begin()
        overlapped_passes = self._workload.common_passes() if self._may_overlap() else 0
        self._local.begin(may_replay=not overlapped_passes)
        self._averager.begin(overlapped_passes)
        self._gradient.weight = 0.0
        self._workload.saw_nonfinite = False
        return overlapped_passes

    def _may_overlap(self) -> bool:
        """Returns whether the next try may be overlapped. That is equal in all ranks of all members."""
        # A member's replays begin when it loads a state, which it does only outside a steady quorum.
        is_past_replays = self._protocol.steady_steps > self._local.replay.steps
        return self._averager.can_overlap and is_past_replays and not self._workload.saw_nonfinite

    def _train_overlapped(self, batches: Iterator[Any], passes: int) -> Tally | None:
        """Leaves the clipped average in the gradients. Returns the tally, or None if the step has failed.

        The ranks of a replica take the same path through it even if only some have an error, which the vote then shows.
        """
        manager = self._manager
        local = self._local
        averager = self._averager
        self._workload.run_passes(batches)
        averager.finish()
        correction = self._workload.correction_on_device()
        if correction is not None:
            averager.scale(correction)
        self._sum_expert_counts()
        is_finite = local.is_finite_on_device(averager.own_norms, self._gradient.weight)
        local.clip()
        manager.prepare_exchange()  # takes the data position, so it precedes the read
        with manager.working():
            local.read_ahead(passes)
        manager.contributes = bool(self._gradient.weight)
        tally = self._workload.tally(~is_finite)
        if tally is None:
            return None
        if any(tally.nonfinite):  # it is in every replica's gradient by now
            manager.reject(NONFINITE)
        elif tally.is_outdated:
            manager.reject("a gradient came after its all-reduce had begun, so this step is repeated without overlap")
        return tally

    def _train_in_sequence(self, batches: Iterator[Any]) -> Tally | None:
        """Leaves the weighted average in the gradients. Returns the last tally, or None if the step has failed."""
        tally = self._workload.compute(batches)
        if tally is None or not tally.weight:
            return tally
        self._averager.finish()
        factor = self._manager.num_participants() / tally.weight  # torchft has divided by all participants
        if factor != 1:
            self._averager.scale(factor)
        self._sum_expert_counts()
        return tally

    def _sum_expert_counts(self) -> None:
        if counts := self._local.expert_counts:
            own = flatten([count.to(self._trainer.engine.device, torch.float64) for count in counts])
            unflatten_into(sum_across(self._manager, own), counts)

    def _update(self, tally: Tally) -> None:
        """Applies the average of a committed step, if any member has contributed to it."""
        self._workload.members.record_commit()
        if self._trainer.is_skipped:
            self._local.discard()
            return
        self._workload.conclude(tally)
        if tally.weight:
            self._averager.drop_unused(tally.users)
            self._local.apply()
        elif self._workload.saw_nonfinite:
            logger.warning("step %d gets no update: its gradient is not finite", self._trainer.step)
