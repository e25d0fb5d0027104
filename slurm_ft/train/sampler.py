"""A batch sampler that needs no saved state to resume or heal."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sized
from typing import Protocol

import torch

from slurm_ft import env
from slurm_ft.errors import UsageError


class StepCounter(Protocol):
    """A ReplicatedOptimizer, or a torchft Manager."""

    def current_step(self) -> int: ...


class StepSampler(torch.utils.data.Sampler[list[int]]):  # type: ignore[misc]
    """An endless batch sampler that derives each batch from the training step.

    It reshuffles every epoch and gives each rank of each replica its own share. The batch of a step that did not commit
    is skipped.

    Args:
        data: The dataset. Only its length is used.
        batch_size: Examples per rank and training step.
        optimizer: The ReplicatedOptimizer or torchft Manager whose `current_step()` selects the batch.
        seed: The seed for shuffling. It must be equal in all ranks.
        environ: The environment variables that give this rank's position in the run.

    Raises:
        UsageError: The dataset has less than one batch per rank.
    """

    def __init__(
        self,
        data: Sized,
        batch_size: int,
        optimizer: StepCounter,
        seed: int = 0,
        environ: Mapping[str, str] = os.environ,
    ) -> None:
        self._examples, self._batch_size, self._optimizer, self._seed = len(data), batch_size, optimizer, seed
        ranks = int(environ.get("WORLD_SIZE", "1"))
        self._global_rank = int(environ.get(env.REPLICA_GROUP_ID, "0")) * ranks + int(environ.get("RANK", "0"))
        self._global_ranks = int(environ.get(env.NUM_REPLICA_GROUPS, "1")) * ranks
        self._steps = self._examples // (batch_size * self._global_ranks)
        if not self._steps:
            needed = f"{self._global_ranks} ranks with batches of {batch_size} need {batch_size * self._global_ranks}"
            raise UsageError(f"{self._examples} examples are too few for a step: {needed}")
        self._epoch, self._order = -1, torch.empty(0, dtype=torch.long)

    def __iter__(self) -> Iterator[list[int]]:
        step = self._optimizer.current_step()
        while True:
            yield self.batch(step)
            # A loader with workers prefetches, so `step` can be ahead. After a heal it is behind and catches up.
            step = max(step + 1, self._optimizer.current_step())

    def batch(self, step: int) -> list[int]:
        """Returns the dataset indices of this rank's batch for the training step `step`."""
        epoch, number = divmod(step, self._steps)
        if epoch != self._epoch:
            generator = torch.Generator().manual_seed(self._seed + epoch)
            self._epoch, self._order = epoch, torch.randperm(self._examples, generator=generator)
        first = (number * self._global_ranks + self._global_rank) * self._batch_size
        batch: list[int] = self._order[first : first + self._batch_size].tolist()
        return batch
