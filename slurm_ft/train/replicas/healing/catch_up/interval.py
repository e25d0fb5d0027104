"""What both sides of a catch-up use of their training: its Manager, and the interval of DiLoCo or LocalSGD.

The state of those two has a shared and a local part. The shared part changes only in sync steps, and must be equal in
all replicas. The local part (the trained weights and the inner optimizer's state) changes in every training step. It
differs between replicas anyway, so any consistent copy of it will do.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Protocol

import torch

from slurm_ft.train.patches.torchft_internals import SyncView, fragments
from slurm_ft.train.replicas.sync_state import SyncState
from slurm_ft.train.state.shards import local_shard
from slurm_ft.train.state.training_state import TrainingState


class Interval:
    """The position and the local state of a DiLoCo or LocalSGD."""

    def __init__(self, sync: Any) -> None:
        self.sync = SyncView(sync)
        self._parts = fragments(sync)

    @property
    def steps_left(self) -> int:
        """Training steps until the next quorum request, including the current one."""
        return self.sync.interval - self.sync.delay - self.sync.local_step

    @property
    def averages_weights(self) -> bool:
        """Whether this is LocalSGD, which has no shared weights."""
        return not self._parts

    @property
    def optimizers(self) -> list[torch.optim.Optimizer]:
        """The inner optimizer, or those in torchtitan's container."""
        inner = self.sync.inner_optimizer
        return list(inner) if isinstance(inner, Iterable) else [inner]

    def parameters_by_fragment(self) -> list[list[torch.Tensor]]:
        """Returns the parameters of each of DiLoCo's fragments, which take turns in the sync steps."""
        return [list(part.module.parameters()) for part in self._parts]

    def tensors_to_copy(self) -> dict[str, torch.Tensor]:
        """Returns the tensors that a joining peer copies. DiLoCo's weights are not among them: see `reset_weights`."""
        tensors = TrainingState([], self.optimizers).optimizer_tensors()
        if self.averages_weights:
            tensors |= {f"model.{name}": value for name, value in self.sync.model.named_parameters()}
        return {name: local_shard(tensor) for name, tensor in tensors.items()}

    def local_tensors(self) -> list[torch.Tensor]:
        """Returns all tensors that differ between replicas."""
        weights = [local_shard(parameter) for part in self._parts for parameter in part.module.parameters()]
        return [*self.tensors_to_copy().values(), *weights]

    def reset_weights(self) -> None:
        """Sets DiLoCo's weights to the shared ones after a heal. The donor contributes its local work itself."""
        for part in self._parts:
            part.restore_parameters()


class CatchUpManager(Protocol):
    """What a provider and a joiner use of their Manager."""

    sync_step_state: SyncState
    computes_before_quorum: bool
    interval: Interval | None
    tensors_to_copy: Callable[[], dict[str, torch.Tensor]]

    @property
    def saving(self) -> bool: ...
    def current_step(self) -> int: ...
    def receive_in_place(self) -> None: ...
    def before_prefetch(self) -> None: ...
