"""Which modules outside the training state end a run."""

import copy
from types import SimpleNamespace

import pytest

pytest.importorskip("torchft")

import torch
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from slurm_ft.train.replicas.optimizer.state import ReplicatedState
from slurm_ft.train.replicas.optimizer.unsaved_state import StrayWeights
from slurm_ft.train.runtime import progress


class Script:
    def __init__(self):
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(torch.nn.Linear(5, 5), torch.nn.Linear(5, 1))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01)
        self.state = ReplicatedState(self.model, [self.optimizer], {})
        self.twin = copy.deepcopy(self.model)

    def average(self):
        for own, new in zip(self.twin.parameters(), self.model.parameters(), strict=True):
            own.data.copy_(0.999 * own.data + 0.001 * new.data)

    def copy(self):
        self.twin.load_state_dict(self.model.state_dict())

    def train(self, before=int, after=int):
        stray = StrayWeights(self.state)
        for _ in range(9):
            before()
            self.model(torch.ones(5)).square().backward()
            self.optimizer.step()
            after()
            stray.after_step()


@pytest.fixture
def mistakes(monkeypatch):
    found = []
    monkeypatch.setattr(progress, "_channel", SimpleNamespace(send=lambda kind, **fields: found.append(fields["what"])))
    return found


@pytest.fixture
def script():
    return Script()


def test_an_average_by_hand_ends_the_run(mistakes, script):
    script.state.declared["stats"] = {"best": 1.0}
    script.train(after=script.average)
    [mistake] = mistakes
    assert "a second module (Sequential)" in mistake


def test_so_does_that_of_torch(mistakes, script):
    average = AveragedModel(script.model, multi_avg_fn=get_ema_multi_avg_fn(0.99))
    script.train(after=lambda: average.update_parameters(script.model))
    [mistake] = mistakes
    assert "(AveragedModel)" in mistake


@pytest.mark.parametrize("how", ["module", "holder", "old run", "own optimizer"])
def test_an_average_that_is_taken_care_of_passes(mistakes, script, how):
    if how == "module":
        script.state.declared["ema"] = script.twin
    elif how == "holder":
        script.state.declared["ema"] = SimpleNamespace(state_dict=script.twin.state_dict)
    elif how == "old run":
        script.state.load_loop_state({})
    else:
        script.other = torch.optim.SGD(script.twin.parameters())
    script.train(after=script.average)
    assert not mistakes


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("when", ["before", "after"])
def test_a_plain_copy_passes(mistakes, script, when, dtype):
    script.twin.to(dtype)
    script.train(**{when: script.copy})
    assert not mistakes


def test_frozen_and_unreadable_modules_pass(mistakes, script):
    freed = torch.nn.Linear(3, 3)
    freed.weight.untyped_storage().resize_(0)
    torch.nn.init.constant_(script.twin[0].weight, torch.nan)
    script.others = [freed, torch.nn.Linear(3, 3, device="meta"), torch.nn.LazyLinear(3)]
    script.twin.children = []
    script.others.append(object.__new__(torch.nn.Linear))
    script.train()
    assert not mistakes
