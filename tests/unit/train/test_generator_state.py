"""A generator that `extra` lists continues where it was."""

import random

import numpy as np
import pytest
import torch

from slurm_ft.train import keep
from slurm_ft.train.runtime import automatic
from slurm_ft.train.single_replica.state.rank_state import RankState

GENERATORS = {
    "random": random.Random,
    "default_rng": np.random.default_rng,
    "philox": lambda seed: np.random.Generator(np.random.Philox(seed)),
    "legacy": np.random.RandomState,
}


@pytest.mark.parametrize("kind", GENERATORS)
def test_generator_in_extra_is_restored(kind, monkeypatch):
    monkeypatch.setattr(automatic, "script_keeps_state", False)
    generator = GENERATORS[kind](1)
    model = torch.nn.Linear(1, 1)
    state = keep(model, torch.optim.SGD(model.parameters()), extra={"rng": generator}, mode="off", environ={})
    rank_state = RankState(state._sources)
    state.close()
    generator.random()
    items = rank_state.capture()
    expected = [generator.random() for _ in range(700)]
    rank_state.restore(items)
    assert [generator.random() for _ in range(700)] == expected
