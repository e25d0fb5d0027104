"""A batch sampler that gives each rank a fixed share of the data, and resumes at the position of the training."""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Iterator, Mapping, Sized
from typing import Any, Protocol

import torch

from slurm_ft.errors import UsageError
from slurm_ft.train.data.shuffle import permutation
from slurm_ft.train.patches.training_loop import route_loaders
from slurm_ft.train.runtime.rank_info import RankInfo


class StepCounter(Protocol):
    """A ReplicatedOptimizer, or a torchft Manager."""

    def current_step(self) -> int: ...


class StepSampler(torch.utils.data.Sampler[list[int]]):  # type: ignore[misc]
    """An endless batch sampler that follows the training through restarts and resumes.

    It reshuffles every epoch and gives each rank of each replica its own share. A step may take several batches.
    Those of an absent replica or a failed step are skipped; GlobalBatchLoader skips none.

    Args:
        data: The dataset. Only its length is used.
        batch_size: Examples per batch.
        optimizer: The ReplicatedOptimizer that keeps the position, or a torchft Manager, with one batch per step.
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
        self._examples = len(data)
        self._batch_size = batch_size
        self._optimizer = optimizer
        self._seed = seed
        info = RankInfo.from_environ(environ)
        if "RANK" not in environ:
            info = info.in_group()
        self._global_rank = info.replica * info.ranks + info.rank
        self._global_ranks = info.replicas * info.ranks
        self._steps = self._examples // (batch_size * self._global_ranks)
        if not self._steps:
            needed = f"{self._global_ranks} ranks with batches of {batch_size} need {batch_size * self._global_ranks}"
            raise UsageError(f"{self._examples} examples are too few for a step: {needed}")
        self._epoch = -1
        self._order = torch.empty(0, dtype=torch.long)
        self._key = f"sampler of {self._examples}"
        self._next = 0  # the number of the next batch that the script receives
        self._taken = 0  # batches since the last step
        self._first_taken = 0
        self._later_taken = set[int]()
        self._seeks = 0
        self._target: int | None = None
        self._routed = False
        self._sync = getattr(optimizer, "sync", None)
        if self._sync is not None:
            self._sync.state.samplers.add(self)
            settings = {"length": self._examples, "batch size": batch_size, "seed": seed}
            self._sync.state.loaders.add({f"the sampler's {name}": str(value) for name, value in settings.items()})
        route_loaders(StepSampler)

    def _resume_at(self) -> int:
        step = self._optimizer.current_step()
        return int(self._sync.data().get(self._key, step)) if self._sync else step

    def __iter__(self) -> Iterator[list[int]]:
        def batches() -> Iterator[list[int]]:
            return map(self.batch, itertools.count(self._next))

        return batches() if self._routed else self.deliver(batches)

    def deliver(self, start: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Counts the batches that reach the script, and drops prefetched ones after a heal. Called by the DataLoader.

        Args:
            start: Returns a new iterator over the loader.
        """
        self._taken = 0
        self._first_taken = 0
        self._later_taken = set()
        self._target = None
        while True:
            self._next = self._target or self._resume_at()
            seeks = self._seeks
            self._routed = True
            try:
                batches = start()
            finally:
                self._routed = False
            while seeks == self._seeks and (self._sync or self._next >= self._optimizer.current_step()):
                self._next = self._next + 1
                self._taken = self._taken + 1
                yield next(batches)

    def position(self) -> dict[str, int]:
        """Returns where to resume after the current step, if it took batches. Called by the optimizer."""
        if not self._taken:
            return {}
        # A script that fetches ahead takes more batches before its first step than before each later one.
        regular = self._later_taken <= {self._taken}
        return {self._key: self._next - (max(0, self._first_taken - self._taken) if regular else 0)}

    def end_step(self) -> None:
        """Starts counting the batches of the next step. Called by the optimizer."""
        if self._first_taken and self._taken:
            self._later_taken.add(self._taken)
        self._first_taken = self._first_taken or self._taken
        self._taken = 0

    def seek(self, positions: Mapping[str, int]) -> None:
        """Continues at the position that the optimizer has loaded. Called by the optimizer.

        Args:
            positions: A peer's positions within the current step, which take precedence.
        """
        self._seeks = self._seeks + 1
        self._target = positions.get(self._key)
        self.end_step()

    def batch(self, step: int) -> list[int]:
        """Returns the dataset indices of this rank's batch number `step`. Without accumulation, that is its step."""
        epoch, number = divmod(step, self._steps)
        if epoch != self._epoch:
            self._order = torch.empty(0, dtype=torch.long)  # two orders may not fit
            self._order = permutation(self._examples, self._seed + epoch)
            self._epoch = epoch
        first = (number * self._global_ranks + self._global_rank) * self._batch_size
        batch: list[int] = self._order[first : first + self._batch_size].tolist()
        return batch
