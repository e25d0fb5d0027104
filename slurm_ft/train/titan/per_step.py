"""A training step of `titan --mode per-step`: quorum, passes, roll call, all-reduce, vote and update.

While the quorum stays the same, FSDP's hook averages the gradients during the backward pass. The hook sees only the
gradient of one pass, so a step with several passes averages their sum afterward instead.

In a new quorum nothing crosses replicas until the passes are over. A healing replica fetches its state in that time,
and adds zeros. If it needs longer, its peers wait for the roll call on the host, with none of the model's collectives
pending.

That wait does not count against `comm.train_timeout_seconds`. The healing replica runs a pass of its own only if its
peers could not commit without it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch.distributed.tensor import DTensor

from slurm_ft.train.patches.torch import set_fsdp_all_reduce_hook
from slurm_ft.train.replicas.collectives import buckets, failed_in_any_rank, flatten, sum_across, unflatten_into
from slurm_ft.train.replicas.optimizer.gradients import zero_gradient
from slurm_ft.train.state.shards import local_shard, parameters_of
from slurm_ft.train.titan.sync import SyncManager

if TYPE_CHECKING:  # the simulation runs this step without torchtitan
    from slurm_ft.train.titan.local_step import LocalStep
    from slurm_ft.train.titan.replica import TitanReplica

logger = logging.getLogger(__name__)


class Totals(NamedTuple):
    """The sums of a roll call. `used` counts for each parameter the replicas that have a gradient for it."""

    nonfinite: float
    weight: float
    loss: float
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
        self._last_members: list[int] = []  # of the last commit; a healed replica gets its donor's
        self._steady_quorum: int | None = None  # that commit's quorum, if all its gradients were finite
        self._nonfinite_step: int | None = None  # the last step in which this replica's was not
        self._overlapping = False  # whether the backward pass reduces; it must be equal in all members
        self._saw_nonfinite = False  # in any member, during this try
        self._own_norms: list[torch.Tensor] = []
        self._weight: Any = 0.0  # of this replica's gradient in the average
        # A pipeline runs an extra backward pass to infer shapes, so its reductions would not match those of its peers.
        self._hooked = [] if trainer.parallel_dims.pp_enabled else trainer.fsdp_modules()
        set_fsdp_all_reduce_hook(self._hooked, self._reduce_in_backward)
        manager.register_state_dict_fn("members", self._load_members, lambda: self._last_members)

    def _load_members(self, members: list[int]) -> None:
        self._last_members = members

    def train(self, batches: Iterator[Any]) -> None:
        """Tries one training step. The trainer repeats it on the same data unless it commits."""
        manager = self._manager
        local = self._local
        manager.start_quorum()
        local.begin()
        self._weight = 0.0
        self._own_norms = []
        totals = None
        self._overlapping = False
        self._saw_nonfinite = False
        if manager.warming_up:
            self._warm_up(batches)
        elif not self._failed():
            totals = self._compute(batches)
        if totals and totals.weight:
            self._reduce(totals)
        manager.contributes = bool(self._weight)
        self._steady_quorum = None
        if not manager.should_commit():
            local.discard()
            return
        assert totals is not None
        self._last_members = self._members
        self._steady_quorum = None if self._saw_nonfinite else manager.last_quorum.quorum_id
        self._conclude(totals)
        if totals.weight:
            local.apply()
        elif self._saw_nonfinite:
            logger.warning("step %d gets no update: its gradient is not finite", self._trainer.step)

    # -- who computes

    @property
    def _members(self) -> list[int]:
        """The replica numbers of the quorum, in its order."""
        return [int(name.partition(":")[0].rpartition("_")[2]) for name in self._manager.last_quorum.replica_ids]

    @property
    def _heals(self) -> bool:
        quorum = self._manager.last_quorum
        return bool(quorum.max_world_size < quorum.replica_world_size)

    @property
    def _may_overlap(self) -> bool:
        """Equal in all members, because a restart or a failed vote in any of them changes the quorum ID."""
        return bool(self._hooked) and not self._heals and self._manager.last_quorum.quorum_id == self._steady_quorum

    def _workers(self) -> list[int]:
        """Returns the members that compute. One that is being healed does so only if its peers have waited for it."""
        members = self._members
        trainer = self._trainer
        if not self._heals:
            return members
        known = set(trainer.group.broadcast(lambda: self._last_members))  # ranks may have different donors
        if self._manager.last_quorum.max_replica_rank is not None:
            known.add(trainer.info.replica)
        workers = [replica for replica in members if replica in known]
        return workers if len(workers) >= trainer.config.fault_tolerance.min_replica_size else members

    # -- passes

    def _warm_up(self, batches: Iterator[Any]) -> None:
        if not self._trainer.is_idle():
            self._local.compute(batches, 1)

    def _compute(self, batches: Iterator[Any]) -> Totals | None:
        """Computes this replica's gradient. Returns the last roll call, or None if the step has failed."""
        trainer = self._trainer
        all_run_one_pass = trainer.all_have_data and trainer.gradient_accumulation_steps == 1
        self._overlapping = self._may_overlap and all_run_one_pass
        if trainer.info.replica in self._workers() and not trainer.is_idle():
            self._local.compute(batches, trainer.gradient_accumulation_steps)
            self._weight = 1.0
        return self._roll_call(self._check())

    def _reduce_in_backward(self, gradients: torch.Tensor) -> None:
        """FSDP calls it in autograd's thread, after the reduction within the replica."""
        if self._overlapping and gradients.numel():
            self._own_norms.append(torch.linalg.vector_norm(gradients))
            self._manager.allreduce(gradients).wait()

    def _check(self) -> bool:
        """Returns whether this replica's own gradient is finite, and drops it if not."""
        local = self._local
        if local.is_finite(self._own_norms if self._overlapping else None, float(self._weight) or 1.0):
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

    # -- across replicas

    def _failed(self) -> bool:
        return failed_in_any_rank(self._manager, self._trainer.group)

    def _roll_call(self, finite: bool, extra: Sequence[float] = ()) -> Totals | None:
        """Sums what each member has computed. Returns None if the step has failed."""
        used = [parameter.grad is not None for parameter in self._parameters]
        own = [not finite, float(self._weight), float(self._local.loss), *used, *extra]
        tensor = torch.tensor(own, dtype=torch.float64, device=self._trainer.device)
        nonfinite, weight, loss, *rest = sum_across(self._manager, tensor).tolist()
        if self._failed():
            return None
        self._saw_nonfinite |= bool(nonfinite)
        if nonfinite and self._overlapping:  # it is in every replica's gradient by now
            self._manager.report_error(FloatingPointError("a replica has a non-finite gradient"))
            return None
        return Totals(nonfinite, weight, loss, rest[: len(used)], rest[len(used) :])

    def _reduce(self, totals: Totals) -> None:
        """Leaves the weighted average in the gradients, and the sum in the token counts of MoE experts."""
        manager = self._manager
        device = self._trainer.device
        gradients = [
            _gradient(parameter) for parameter, used in zip(self._parameters, totals.used, strict=True) if used
        ]
        for bucket in () if self._overlapping else buckets(gradients):
            parts = [gradients[index] for index in bucket]
            flat = flatten(parts).to(device)
            manager.allreduce(flat).wait()
            unflatten_into(flat, parts)
        factor = manager.num_participants() / totals.weight  # torchft has divided by all participants
        if factor != 1:
            for gradient in gradients:
                gradient.mul_(factor)
        if counts := self._local.expert_counts:
            unflatten_into(sum_across(manager, flatten([count.to(device, torch.float64) for count in counts])), counts)

    def _conclude(self, totals: Totals) -> None:
        """Runs between the commit and the update."""
        if self._nonfinite_step == self._trainer.step:
            self._local.count_nonfinite()
        elif self._weight:
            self._local.streak.reset()
        if totals.weight and not self._weight:  # it has no loss of its own to log
            self._local.loss.fill_(totals.loss / totals.weight)


def _gradient(parameter: torch.Tensor) -> torch.Tensor:
    """Returns this rank's shard of a gradient, with the same layout whether or not this replica has computed it."""
    if parameter.grad is None:
        parameter.grad = zero_gradient(parameter)
    elif isinstance(parameter, DTensor) and parameter.grad.placements != parameter.placements:
        parameter.grad = parameter.grad.redistribute(placements=parameter.placements)
    return local_shard(parameter.grad)
