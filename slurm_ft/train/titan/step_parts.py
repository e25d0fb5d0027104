"""The parts of a training step in per-step mode, which per_step.py and constant_batch.py share.

A *try* is one pass through a training step, up to its vote. The *tally* is a small all-reduce in which the members of
the quorum add up what each has computed in that try.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import torch

from slurm_ft.train.replicas.collectives import failed_in_any_rank, sum_across
from slurm_ft.train.titan.averaging import GradientAverager
from slurm_ft.train.titan.sync import SyncManager

if TYPE_CHECKING:  # the simulation runs this step without torchtitan
    from slurm_ft.train.titan.local_step import LocalStep
    from slurm_ft.train.titan.replica import TitanReplica


class Members:
    """Knows the replicas of the quorum, and which of them compute a gradient."""

    def __init__(self, trainer: TitanReplica, manager: SyncManager) -> None:
        self._trainer = trainer
        self._manager = manager
        self._of_last_commit: list[int] = []  # a healed replica gets its donor's
        manager.register_state_dict_fn("members", self._load, lambda: self._of_last_commit)

    def _load(self, members: list[int]) -> None:
        self._of_last_commit = members

    def _current(self) -> list[int]:
        """Returns the replica numbers of the quorum, in its order."""
        return [int(name.partition(":")[0].rpartition("_")[2]) for name in self._manager.last_quorum.replica_ids]

    def record_commit(self) -> None:
        self._of_last_commit = self._current()

    def workers(self) -> list[int]:
        """Returns the members that compute. One that is being healed does so only if its peers have waited for it."""
        members = self._current()
        if not self._manager.heals_a_member:
            return members
        trainer = self._trainer
        known = set(trainer.group.broadcast(lambda: self._of_last_commit))  # ranks may have different donors
        is_up_to_date = self._manager.last_quorum.max_replica_rank is not None
        if is_up_to_date:
            known.add(trainer.info.replica)
        workers = [replica for replica in members if replica in known]
        if len(workers) < trainer.config.fault_tolerance.min_replica_size:
            return members
        return workers


class OwnGradient:
    """Keeps the weight of this replica's gradient in the average, and drops a gradient that is not finite.

    Attributes:
        weight: 0 while the replica has no gradient. It may be a tensor on the device.
    """

    def __init__(self, trainer: TitanReplica, local: LocalStep, invalidate: Callable[[], None]) -> None:
        """`invalidate` keeps the next attempt from resuming from the live state."""
        self.weight: float | torch.Tensor = 0.0
        self._trainer = trainer
        self._local = local
        self._invalidate = invalidate
        self._last_nonfinite_step: int | None = None

    @property
    def was_nonfinite(self) -> bool:
        """Whether `check` has dropped the gradient in any try of the current training step."""
        return self._last_nonfinite_step == self._trainer.step

    def check(self, gradients: list[torch.Tensor] | None = None) -> bool:
        """Returns whether the gradient is finite, and drops it if not. All ranks call it together.

        `gradients` stands in for those of the parameters. Raises FloatingPointError if the weights are not finite.
        """
        local = self._local
        if local.is_finite(gradients, float(self.weight) or 1.0):
            return True
        if not local.has_finite_weights():
            local.count_nonfinite()
            self._invalidate()
            raise FloatingPointError(f"this replica's weights are not finite at step {self._trainer.step}")
        self._last_nonfinite_step = self._trainer.step
        self.drop()
        return False

    def drop(self) -> None:
        """Undoes all passes of this try."""
        self._local.discard()
        self.weight = 0.0

    def update_streak(self) -> None:
        """Extends or ends the streak of training steps with a non-finite gradient. Call it after a commit."""
        if self.was_nonfinite:
            self._local.count_nonfinite()
        elif self.weight:
            self._local.streak.reset()


class Totals(NamedTuple):
    """The result of a tally: sums over the members, in the order of the all-reduce.

    Attributes:
        nonfinite: The members whose gradient was not finite.
        weight: The weights of their gradients. Without any, the step has no update.
        loss: Their losses.
        mismatches: The members whose passes gave another result in their replay.
        used: For each parameter, the members that have a gradient for it.
        extra: The numbers that the caller has added.
    """

    nonfinite: float
    weight: float
    loss: float
    mismatches: float
    used: list[float]
    extra: list[float]


class Tally:
    """Adds up what the members have computed.

    Attributes:
        saw_nonfinite: Whether a tally of the latest try has shown a non-finite gradient in any member.
    """

    def __init__(
        self,
        trainer: TitanReplica,
        manager: SyncManager,
        local: LocalStep,
        gradient: OwnGradient,
        averager: GradientAverager,
    ) -> None:
        self.saw_nonfinite = False
        self._trainer = trainer
        self._manager = manager
        self._local = local
        self._gradient = gradient
        self._averager = averager

    def run(self, is_finite: bool, extra: Sequence[float] = ()) -> Totals | None:
        """Runs a tally as an all-reduce of its own, and waits for it. Returns None if the step has failed."""
        sums = sum_across(self._manager, self.own_term(not is_finite, extra)).tolist()
        if failed_in_any_rank(self._manager, self._trainer.group):
            return None
        totals = self.read(sums)
        if totals.mismatches:
            self._manager.reject("a replica's passes gave another result in their replay")
            return None
        return totals

    def own_term(self, nonfinite: bool | torch.Tensor, extra: Sequence[float]) -> torch.Tensor:
        """Returns the numbers that this replica adds to a tally, on the device."""
        scalars = [nonfinite, self._gradient.weight, self._local.loss]  # they may be on the device already
        numbers = [*(0.0 for _ in scalars), self._local.replay.has_mismatch, *self._averager.used(), *extra]
        term = torch.tensor(numbers, dtype=torch.float64, device=self._trainer.engine.device)
        for index, value in enumerate(scalars):
            term[index].fill_(value)
        return term

    def read(self, sums: list[float]) -> Totals:
        """Names the sums of all members' terms, and updates `saw_nonfinite`."""
        nonfinite, weight, loss, mismatches, *rest = sums
        self.saw_nonfinite |= bool(nonfinite)
        parameters = len(self._averager.parameters)
        return Totals(nonfinite, weight, loss, mismatches, used=rest[:parameters], extra=rest[parameters:])


class StepParts(NamedTuple):
    """What a `Workload` works with."""

    trainer: TitanReplica
    manager: SyncManager
    local: LocalStep
    members: Members
    gradient: OwnGradient
    tally: Tally


class Workload(Protocol):
    """Decides which batches a replica computes in a training step, and with which weight.

    Each try calls at most one of `warm_up`, `compute_overlapped` and `compute`. All ranks call each method together.
    """

    def warm_up(self, batches: Iterator[Any]) -> None:
        """Runs a pass that only compiles the model."""

    def common_passes(self) -> int:
        """Returns how many passes each member of a steady quorum runs, or 0 if they may differ."""

    def compute_overlapped(self, batches: Iterator[Any]) -> None:
        """Runs `common_passes` passes and sets the gradient's weight, without waiting for the GPU."""

    def correction_on_device(self) -> torch.Tensor | None:
        """Returns the factor that turns the plain average of an overlapped step into the weighted one.

        It does not wait for the GPU. None stands for a factor of 1.
        """

    def compute(self, batches: Iterator[Any]) -> Totals | None:
        """Computes and checks this replica's gradient. Returns the last tally, or None if the step has failed."""

    def conclude(self, totals: Totals) -> None:
        """Counts non-finite steps and sets the loss to log. It runs between the commit and the update."""
