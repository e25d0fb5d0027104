"""Trains with `keep` against a keeper in the test's process."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from typing import Any

import pytest
import torch

from slurm_ft.keeper.client import KeeperEntry
from slurm_ft.keeper.protocol import KeeperRefused, Room
from slurm_ft.train.kept import Kept
from slurm_ft.util.syscalls import memfd_create, seal_size

keeping = sys.modules[Kept.__module__]


class Keeper:
    """An in-process keeper. `allocations` is the number of those that succeed."""

    def __init__(self) -> None:
        self.held: dict[str, KeeperEntry] = {}
        self.allocations = 100

    def room(self, training: str) -> Room:
        return Room("machine", available=1 << 30, held=0, reusable=0, copies=1)

    def allocate(self, size: int, is_snapshot: bool = False) -> int:
        self.allocations -= 1
        if self.allocations < 0:
            raise KeeperRefused("there is no memory left")
        descriptor = memfd_create("kept-test")
        os.ftruncate(descriptor, size)
        seal_size(descriptor)
        return descriptor

    def put(self, name: str, meta: dict[str, Any], descriptors: list[int]) -> None:
        self.drop(name)
        self.held[name] = KeeperEntry(meta, [os.dup(each) for each in descriptors], 0)

    def get(self, name: str, claim: bool, wait: float) -> KeeperEntry | None:
        found = self.held.get(name)
        return found and found._replace(descriptors=[os.dup(each) for each in found.descriptors])

    def copy(self, name: str, wait: float, reserve: bool) -> str:
        raise KeeperRefused("the run keeps no copies")

    def drop(self, name: str) -> None:
        for descriptor in self.held.pop(name, KeeperEntry({}, [], 0)).descriptors:
            os.close(descriptor)

    def close(self) -> None:
        pass


@pytest.fixture
def keeper(monkeypatch: pytest.MonkeyPatch) -> Iterator[Keeper]:
    keeper = Keeper()
    monkeypatch.setattr(keeping.KeeperClient, "connect", lambda path, reply_timeout: keeper)
    yield keeper
    for name in list(keeper.held):
        keeper.drop(name)


def train(model: Any, optimizer: Any, kept: Kept, steps: int = 1) -> None:
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.ones(4)).sum().backward()
        with kept.step():
            optimizer.step()
