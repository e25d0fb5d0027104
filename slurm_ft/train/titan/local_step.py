"""The part of a training step that a replica does by itself: computing a gradient, checking it, and applying it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch

from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.patches.titan.split_step import Prepare, SplitStep
from slurm_ft.train.replicas.nonfinite import NonFiniteStreak, report_nonfinite, warn_nonfinite
from slurm_ft.train.state.buffers import StepBuffers
from slurm_ft.train.state.finite import all_finite, finite_flags
from slurm_ft.train.state.shards import local, local_shard, parameters_of
from slurm_ft.train.titan.replay import Replay
from slurm_ft.train.titan.replica import TitanReplica

MAX_GRADIENT_NORM = 1e19
"""A larger gradient counts as non-finite. Clipping squares it in float32, which overflows from 1.8e19, and torchtitan
then ends the process."""


class LocalStep:
    """Runs torchtitan's training step in separate parts. All ranks of the replica call each method together.

    Attributes:
        loss: This rank's part of the loss of the passes so far.
        culprit: Whether the last non-finite gradient may have begun in this rank.
        streak: The consecutive training steps with a non-finite gradient.
        replay: The check for silent data corruption.
    """

    def __init__(self, trainer: TitanReplica, train_step: Callable[[Iterator[Any]], None]) -> None:
        self._trainer = trainer
        self._split = SplitStep(trainer, train_step)
        self._model = torch.nn.ModuleList(trainer.engine.model_parts)
        self._buffers = StepBuffers(self._model)
        self.culprit = False
        self.streak = NonFiniteStreak()
        self.replay = Replay(trainer)

    @property
    def expert_counts(self) -> list[torch.Tensor]:
        return [local(count) for count in upstream.expert_counts(self._model.modules())]

    def begin(self, may_replay: bool) -> None:
        """Begins a training step without a gradient, and remembers the state to which `discard` returns."""
        self.replay.begin(may_replay)
        self._split.begin()
        self._buffers.before = self._buffers.copy()
        self._tokens = self._trainer.engine.ntokens_seen
        self._clear()

    def _clear(self) -> None:
        self._trainer.engine.optim.optimizers.zero_grad(set_to_none=True)
        self._split.forget_passes()
        self.loss = torch.zeros((), device=self._trainer.engine.device)

    def compute(self, batches: Iterator[Any], passes: int, prepare: Prepare | None = None) -> None:
        """Adds `passes` forward and backward passes to the gradient. A mismatch in their replay leaves no gradient."""
        if self.replay.has_mismatch:
            return
        with self.replay.checking():
            self.loss = self.loss + self._split.compute(batches, passes, prepare)
        if self.replay.has_mismatch:
            self._clear()

    def discard(self) -> None:
        """Undoes all passes since `begin`."""
        self._clear()
        self._buffers.assign(self._buffers.before)
        self._trainer.engine.ntokens_seen = self._tokens
        for count in self.expert_counts:
            count.zero_()

    def clip(self) -> None:
        """Clips ahead of `apply` if that is possible. The gradient must be final."""
        self._split.clip()

    def read_ahead(self, passes: int) -> None:
        """Reads the batches of the next step, which has as many passes as this one. That moves no data position."""
        trainer = self._trainer
        if trainer.step < trainer.config.training.steps:
            trainer.dataloader.read_ahead(passes * trainer.num_pp_microbatches)

    def apply(self) -> None:
        """Clips and applies the gradient, and logs `loss`."""
        self.replay.conclude()
        self._split.update(self.loss, self._trainer.dataloader.sample)

    def is_finite(self, gradients: list[torch.Tensor] | None = None, weight: float = 1.0) -> bool:
        """Returns whether the passes were finite in all ranks, and so is the norm of their gradient over `weight`.

        `gradients` stands in for those of the parameters. An average of gradients that pass would pass too.
        """
        trainer = self._trainer
        loss_is_finite = all_finite(self.loss)
        if gradients is None:
            gradients = [parameter.grad for parameter in parameters_of(trainer.engine.optim.optimizers)]
        finite = loss_is_finite and all_finite(self._buffers.live(), allow_inf=True)
        norm = _sum_of_norms(gradients) / weight if finite else torch.inf
        if sum(trainer.group.gather(norm)) <= MAX_GRADIENT_NORM:  # false for NaN
            return True
        self.culprit = self._may_be_origin(loss_is_finite)
        if self.culprit:
            warn_nonfinite(trainer.step)
        return False

    def _may_be_origin(self, loss_is_finite: bool) -> bool:
        """Returns whether a non-finite gradient may have begun in this rank. Only another rank's loss can clear it."""
        # A gradient shard sums over all ranks, and a pipeline's loss over all stages: neither shows the origin.
        if self._trainer.engine.parallelism_context.pp_enabled:
            return True
        if self._trainer.group.any(not loss_is_finite):
            return not loss_is_finite
        return True

    def is_finite_on_device(self, norms: list[torch.Tensor], weight: float | torch.Tensor) -> torch.Tensor:
        """Returns a flag that, if all ranks set it, implies `is_finite(norms, weight)`. It waits for nothing."""
        device = self._trainer.engine.device
        if isinstance(weight, torch.Tensor):
            weight = weight.masked_fill(weight == 0, 1.0)
        norm = torch.stack([self.loss.new_zeros(()), *norms]).sum() / weight
        flags = [norm <= MAX_GRADIENT_NORM / self._trainer.group.size, self.loss.isfinite()]
        flags += finite_flags(self._buffers.live(), allow_inf=True)
        return torch.stack([flag.to(device) for flag in flags]).all()

    def has_finite_weights(self) -> bool:
        return not self._trainer.group.any(not all_finite(parameters_of(self._trainer.engine.optim.optimizers)))

    def count_nonfinite(self, blame: bool = True) -> None:
        """Counts a training step with a non-finite gradient. Raises FloatingPointError after too many in a row."""
        step = self._trainer.step
        if blame and self.culprit:
            report_nonfinite(step)
        self.streak.extend(step)

    def _read_together(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Waits on the host until all ranks have the step's batches, which torchtitan reads before its first pass.

        A read may stall or seek for minutes. The other ranks would meanwhile wait in a collective, whose timeout ends
        the replica. That timeout stays short, because it finds a hung GPU soonest and dumps the flight recorder.

        A slow read therefore counts against `--hang-after`, and not against `comm.train_timeout_seconds`.
        """
        for count, batch in enumerate(batches, 1):
            if count == self._trainer.batches_per_step:
                self._trainer.group.barrier()
            yield batch

    def train(self, batches: Iterator[Any]) -> None:
        """Runs an inner step of DiLoCo or LocalSGD. A bad gradient costs its batch, and not the interval."""
        trainer = self._trainer
        self.begin(may_replay=True)
        self.compute(self._read_together(batches), trainer.gradient_accumulation_steps)
        is_void = self.replay.has_mismatch or trainer.is_skipped
        if not is_void and self.is_finite():
            self.streak.reset()
            self.apply()
            return
        self.discard()
        if not is_void and self.has_finite_weights():  # otherwise the next sync step reports and repairs them
            self.count_nonfinite()
        if self.streak.length >= trainer.interval and trainer.manager is not None:
            trainer.manager.contributes = False
        if trainer.config.checkpointer.enable:
            trainer.engine.checkpointer.maybe_wait_for_staging()
        # Without gradients this only runs the hooks, which count the step and synchronize.
        trainer.engine.optim.optimizers.step()
        trainer.set_schedules(trainer.step)


def _sum_of_norms(gradients: list[torch.Tensor]) -> float:
    """Returns an upper bound of their joint norm, whether they are shards of a gradient or its summands."""
    norms = [torch.linalg.vector_norm(local_shard(gradient)) for gradient in gradients if gradient is not None]
    return float(torch.stack(norms).sum()) if norms else 0.0
