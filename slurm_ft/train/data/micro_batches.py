"""Loads micro-batches by their position in an endless sequence of shuffled epochs."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader, default_collate

from slurm_ft.train.data.shuffle import permutation
from slurm_ft.train.state.rng import seed_all


class Order:
    """The dataset indices of all epochs in a row. A batch may span two epochs, so no example is dropped."""

    def __init__(self, examples: int, seed: int, shuffle: bool) -> None:
        self._examples = examples
        self._seed = seed
        self._shuffle = shuffle
        self._epochs: dict[int, torch.Tensor] = {}

    def indices(self, position: int, count: int) -> list[int]:
        """Returns the `count` dataset indices from `position` on."""
        result: list[int] = []
        while len(result) < count:
            epoch, first = divmod(position + len(result), self._examples)
            last = min(self._examples, first + count - len(result))
            if self._shuffle:
                result += self._permutation(epoch)[first:last].tolist()
            else:
                result += range(first, last)
        return result

    def _permutation(self, epoch: int) -> torch.Tensor:
        """Returns the order of an epoch. Only those of its neighbors stay in memory besides it."""
        if epoch not in self._epochs:
            self._epochs = {other: order for other, order in self._epochs.items() if abs(other - epoch) == 1}
            self._epochs[epoch] = permutation(self._examples, self._seed + epoch)
        return self._epochs[epoch]


class _SeededBatches:
    """A dataset of whole micro-batches, whose random augmentation does not depend on the worker that loads them."""

    def __init__(self, data: Any, seed: int, collate: Callable[[Any], Any]) -> None:
        self._data = data
        self._seed = seed
        self._collate = collate

    def __getitem__(self, key: tuple[int, list[int]]) -> Any:
        position, indices = key
        seed_all(self._seed, "load", position)
        fetch_many = getattr(self._data, "__getitems__", None)
        if fetch_many:
            return self._collate(fetch_many(indices))
        return self._collate([self._data[index] for index in indices])


class _Keys:
    """A sampler whose keys can be replaced."""

    keys: Iterator[tuple[int, list[int]]]

    def __iter__(self) -> Iterator[tuple[int, list[int]]]:
        return self.keys


def _unchanged(batch: Any) -> Any:
    return batch


class MicroBatches:
    """A DataLoader that prefetches along a forecast of positions, and starts over when the forecast turns out wrong."""

    def __init__(self, data: Any, order: Order, size: int, seed: int, options: dict[str, Any]) -> None:
        self._order = order
        self._size = size
        self._sampler = _Keys()
        dataset = _SeededBatches(data, seed, options.pop("collate_fn", None) or default_collate)
        options.setdefault("persistent_workers", bool(options.get("num_workers")))
        self._loader = DataLoader(dataset, batch_size=None, sampler=self._sampler, collate_fn=_unchanged, **options)
        self._expected: Iterator[int] = iter(())
        self._batches: Iterator[Any] = iter(())

    def load(self, forecast: Iterator[int]) -> Any:
        """Returns the micro-batch at the first position of `forecast`."""
        position = next(forecast)
        if next(self._expected, None) != position:
            self._start_over(position, forecast)
        return next(self._batches)

    def _start_over(self, first: int, later: Iterator[int]) -> None:
        """Drops the prefetched batches, and starts to load those at the position `first` and the `later` ones."""
        self._expected, to_load = itertools.tee(later)
        positions = itertools.chain([first], to_load)
        self._sampler.keys = ((position, self._order.indices(position, self._size)) for position in positions)
        self._batches = iter(self._loader)
