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


class _RankShare:
    """One rank's batches, in an endless sequence of shuffled epochs. Raises UsageError if an epoch has none."""

    def __init__(self, examples: int, batch_size: int, seed: int, info: RankInfo) -> None:
        self._examples = examples
        self._batch_size = batch_size
        self._seed = seed
        self._global_rank = info.replica * info.ranks + info.rank
        self._global_ranks = info.replicas * info.ranks
        self._batches_per_epoch = self._examples // (batch_size * self._global_ranks)
        if not self._batches_per_epoch:
            needed = f"{self._global_ranks} ranks with batches of {batch_size} need {batch_size * self._global_ranks}"
            raise UsageError(f"{self._examples} examples are too few for a step: {needed}")
        self._epoch = -1
        self._order = torch.empty(0, dtype=torch.long)

    def batch(self, number: int) -> list[int]:
        """Returns the dataset indices of the batch with this number, counted over all epochs."""
        epoch, in_epoch = divmod(number, self._batches_per_epoch)
        if epoch != self._epoch:
            self._order = torch.empty(0, dtype=torch.long)  # two orders may not fit
            self._order = permutation(self._examples, self._seed + epoch)
            self._epoch = epoch
        first = (in_epoch * self._global_ranks + self._global_rank) * self._batch_size
        batch: list[int] = self._order[first : first + self._batch_size].tolist()
        return batch


class _BatchesPerStep:
    """Counts the batches that the script takes before each step, to find out whether it fetches ahead."""

    def __init__(self) -> None:
        self.current = 0
        self._first = 0
        self._later: set[int] = set()

    def end_step(self) -> None:
        if not self._first:
            self._first = self.current
        elif self.current:
            self._later.add(self.current)
        self.current = 0

    def fetched_ahead(self) -> int:
        """Returns how many batches the script has taken, but will train only in the next step.

        A script that fetches ahead takes more batches before its first step than before each later one.
        """
        is_regular = self._later <= {self.current}
        if not is_regular:
            return 0
        return max(0, self._first - self.current)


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
        examples = len(data)
        self._optimizer = optimizer
        info = RankInfo.from_environ(environ)
        if "RANK" not in environ:
            info = info.in_group()
        self._share = _RankShare(examples, batch_size, seed, info)
        self._key = f"sampler of {examples}"
        self._next = 0  # the number of the next batch that the script receives
        self._taken = _BatchesPerStep()
        self._seeks = 0  # each seek makes the prefetched batches invalid
        self._target: int | None = None  # the position of the last seek, if a peer had one
        self._is_starting_loader = False
        self._sync = getattr(optimizer, "sync", None)  # None with a Manager
        if self._sync is not None:
            self._sync.state.samplers.add(self)
            settings = {"length": examples, "batch size": batch_size, "seed": seed}
            self._sync.state.loaders.add({f"the sampler's {name}": str(value) for name, value in settings.items()})
        route_loaders(StepSampler)

    def _resume_at(self) -> int:
        """Returns the number of the batch with which a new iterator begins."""
        if self._target:
            return self._target
        if self._sync is None:
            return self._optimizer.current_step()
        step = self._sync.current_step()  # not the optimizer's, which would count as a read by the script
        return int(self._sync.data().get(self._key, step))

    def _is_behind_manager(self) -> bool:
        """Returns whether a heal has moved a Manager past the next batch. A ReplicatedOptimizer calls `seek`."""
        return self._sync is None and self._next < self._optimizer.current_step()

    def _batches_from_next(self) -> Iterator[list[int]]:
        return map(self.batch, itertools.count(self._next))

    def __iter__(self) -> Iterator[list[int]]:
        if self._is_starting_loader:  # `deliver` already counts what that loader yields
            return self._batches_from_next()
        return self.deliver(self._batches_from_next)

    def deliver(self, start: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Counts the batches that reach the script, and drops prefetched ones after a heal. Called by the DataLoader.

        Args:
            start: Returns a new iterator over the loader.
        """
        self._taken = _BatchesPerStep()
        self._target = None
        while True:
            self._next = self._resume_at()
            seeks = self._seeks
            self._is_starting_loader = True
            try:
                batches = start()
            finally:
                self._is_starting_loader = False
            while seeks == self._seeks and not self._is_behind_manager():
                self._next += 1
                self._taken.current += 1
                yield next(batches)

    def position(self) -> dict[str, int]:
        """Returns where to resume after the current step, if it took batches. Called by the optimizer."""
        if not self._taken.current:
            return {}
        return {self._key: self._next - self._taken.fetched_ahead()}

    def end_step(self) -> None:
        """Starts counting the batches of the next step. Called by the optimizer."""
        self._taken.end_step()

    def seek(self, positions: Mapping[str, int]) -> None:
        """Continues at the position that the optimizer has loaded. Called by the optimizer.

        Args:
            positions: A peer's positions within the current step, which take precedence.
        """
        self._seeks += 1
        self._target = positions.get(self._key)
        self.end_step()

    def batch(self, step: int) -> list[int]:
        """Returns the dataset indices of this rank's batch number `step`. Without accumulation, that is its step."""
        return self._share.batch(step)
