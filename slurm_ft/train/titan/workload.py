"""What a replica computes in a training step of `titan --mode per-step`, and its weight in the average."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import torch

from slurm_ft.train.replicas.collectives import failed_in_any_rank
from slurm_ft.train.replicas.exchange import Number
from slurm_ft.train.replicas.step_protocol import StepProtocol, Tally, heals_a_member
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
        if not heals_a_member(self._manager):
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
        self.weight: Number = 0.0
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


class Workload:
    """Each replica trains its own batches, and has the weight 1. One with a non-finite gradient is left out.

    Each try calls at most one of `warm_up`, `run_passes` and `compute`. All ranks call each method together.

    Attributes:
        saw_nonfinite: Whether a tally of the latest try has shown a non-finite gradient in any member.
    """

    def __init__(
        self,
        trainer: TitanReplica,
        manager: SyncManager,
        local: LocalStep,
        protocol: StepProtocol,
        gradient: OwnGradient,
    ) -> None:
        self._trainer = trainer
        self._manager = manager
        self._local = local
        self._protocol = protocol
        self._gradient = gradient
        self.members = Members(trainer, manager)
        self.saw_nonfinite = False

    def warm_up(self, batches: Iterator[Any]) -> None:
        """Runs a pass that only compiles the model."""
        if not self._trainer.is_idle():
            self._local.compute(batches, 1)

    def common_passes(self) -> int:
        """Returns how many passes each member of a steady quorum runs, or 0 if they may differ."""
        trainer = self._trainer
        return trainer.gradient_accumulation_steps if trainer.all_have_data else 0

    def run_passes(self, batches: Iterator[Any]) -> None:
        """Runs `common_passes` passes and sets the gradient's weight, without waiting for the GPU."""
        self._local.compute(batches, self._trainer.gradient_accumulation_steps)
        self._gradient.weight = 1.0

    def correction_on_device(self) -> torch.Tensor | None:
        """Returns the factor that turns the plain average of an overlapped step into the weighted one.

        It does not wait for the GPU. None stands for a factor of 1.
        """
        return None

    def compute(self, batches: Iterator[Any]) -> Tally | None:
        """Computes and checks this replica's gradient. Returns the last tally, or None if the step has failed."""
        is_worker = self._trainer.info.replica in self.members.workers()
        if is_worker and not self._trainer.is_idle():
            self.run_passes(batches)
        return self._tally_in_all_ranks(self._gradient.check())

    def conclude(self, tally: Tally) -> None:
        """Counts non-finite steps and sets the loss to log. It runs between the commit and the update."""
        self._gradient.update_streak()
        if tally.weight and not self._gradient.weight:  # it has no loss of its own to log
            self._log_mean_loss(tally)

    def _log_mean_loss(self, tally: Tally) -> None:
        self._local.loss.fill_(sum(loss for loss, *_ in tally.details) / tally.weight)

    def tally(self, nonfinite: Number, held: Sequence[bool] = ()) -> Tally | None:
        """Runs a tally. Its details are the loss, whether a replay of the passes has differed, and `held`."""
        details = [self._local.loss, self._local.replay.has_mismatch, *held]
        tally = self._protocol.tally(self._gradient.weight, nonfinite, details)
        self.saw_nonfinite |= tally is not None and any(tally.nonfinite)
        return tally

    def _tally_in_all_ranks(self, is_finite: bool, held: Sequence[bool] = ()) -> Tally | None:
        """Runs a tally before the average. Returns None in all ranks if the step has failed in any."""
        tally = self.tally(not is_finite, held)
        if failed_in_any_rank(self._manager, self._trainer.group) or tally is None:
            return None
        if any(has_mismatch for _, has_mismatch, *_ in tally.details):
            self._manager.reject("a replica's passes gave another result in their replay")
            return None
        return tally
