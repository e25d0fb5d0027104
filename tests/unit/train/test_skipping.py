"""A loader with workers reads the epoch again, which restores their generators, unless its batches are slow."""

import multiprocessing
from types import SimpleNamespace

import pytest
from torch.utils.data import DataLoader, Dataset

from slurm_ft.train.state import data_position

SKIPPED = 20


class Counting(Dataset):
    """An example is its index, and how many the worker has read before it. Reading advances the clock."""

    def __init__(self, clock, first_seconds, other_seconds):
        self.clock = clock
        self.seconds = iter([first_seconds] + [other_seconds] * len(self))
        self.reads = 0

    def __len__(self):
        return 30

    def __getitem__(self, index):
        self.clock.value += next(self.seconds)
        self.reads += 1
        return index, self.reads - 1


@pytest.mark.parametrize(
    ("first_seconds", "other_seconds", "reads_all"),
    [pytest.param(60, 0, True, id="slow start"), pytest.param(5, 5, False, id="slow batches")],
)
def test_only_the_time_of_the_batches_counts(monkeypatch, first_seconds, other_seconds, reads_all):
    clock = multiprocessing.get_context("fork").Value("d", 0.0)
    monkeypatch.setattr(data_position, "time", SimpleNamespace(monotonic=lambda: clock.value))
    loader = DataLoader(Counting(clock, first_seconds, other_seconds), num_workers=1, multiprocessing_context="fork")
    index, reads = next(data_position.skip([loader], loader.__iter__, SKIPPED))
    assert index == SKIPPED
    assert bool(reads == SKIPPED) is reads_all
