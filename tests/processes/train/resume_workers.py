"""The rank programs of test_resumed_state.py. See replicas.py."""

import copy
import enum
import functools
import math
import os
import random
import warnings
from collections import Counter, defaultdict

import numpy
import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.optim import lr_scheduler as torchs
from train_workers import send

from slurm_ft.train import ReplicatedOptimizer, StepSampler, notices
from slurm_ft.train.replicas.optimizer import checkpoints
from slurm_ft.train.state.rng import GeneratorState

STEPS = 9
STOPS = (3, 6, STEPS)
INPUTS = torch.linspace(-1, 1, 6, dtype=torch.float64).view(3, 2)


def decay(step, rate=1):
    return 1 / (1 + rate * step)


class Wrapping(torchs.LRScheduler):
    """Its state has a function and another scheduler, with that one's optimizer. No pickle could hold them."""

    def __init__(self, optimizer):
        self.inner = torchs.ExponentialLR(optimizer, 0.9)
        self.factor = lambda step: numpy.cos(step / 10)
        super().__init__(optimizer)

    def get_lr(self):
        return [0.1 * 0.9**self.inner.last_epoch * self.factor(self.last_epoch)]

    def step(self):
        self.inner.step()
        super().step()


OF_TORCH = {
    "LambdaLR": lambda optimizer: torchs.LambdaLR(optimizer, functools.partial(decay, rate=2)),  # as in transformers
    "MultiplicativeLR": lambda optimizer: torchs.MultiplicativeLR(optimizer, decay),
    "StepLR": lambda optimizer: torchs.StepLR(optimizer, 4, 0.5),
    "MultiStepLR": lambda optimizer: torchs.MultiStepLR(optimizer, [4, 4, 7], 0.5),
    "ConstantLR": lambda optimizer: torchs.ConstantLR(optimizer, 0.5, 7),
    "LinearLR": lambda optimizer: torchs.LinearLR(optimizer, 0.1, total_iters=7),
    "ExponentialLR": lambda optimizer: torchs.ExponentialLR(optimizer, 0.8),
    "PolynomialLR": lambda optimizer: torchs.PolynomialLR(optimizer, STEPS, 2),
    "CosineAnnealingLR": lambda optimizer: torchs.CosineAnnealingLR(optimizer, STEPS),
    "CosineAnnealingWarmRestarts": lambda optimizer: torchs.CosineAnnealingWarmRestarts(optimizer, 2, 2),
    "CyclicLR": lambda optimizer: torchs.CyclicLR(optimizer, 0.01, 0.1, 2, mode="triangular2"),
    "OneCycleLR": lambda optimizer: torchs.OneCycleLR(optimizer, 0.1, total_steps=STEPS),
    "ReduceLROnPlateau": lambda optimizer: torchs.ReduceLROnPlateau(optimizer, patience=3),
    "SequentialLR": lambda optimizer: torchs.SequentialLR(
        optimizer, [torchs.LinearLR(optimizer, 0.1, total_iters=4), torchs.LinearLR(optimizer, 1, 0.5, 3)], [4]
    ),
    "ChainedScheduler": lambda optimizer: torchs.ChainedScheduler(
        [torchs.ConstantLR(optimizer, 0.5, 4), torchs.MultiStepLR(optimizer, [7])]
    ),
    "SWALR": lambda optimizer: torch.optim.swa_utils.SWALR(optimizer, 0.01, anneal_epochs=7),
}
UNPICKLABLE = {"Wrapping": Wrapping, "built-in": lambda optimizer: torchs.LambdaLR(optimizer, math.cos)}


def make_training():
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 1).double()
    return model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)


def train_step(model, optimizer, scheduler=None):
    optimizer.zero_grad()
    model(INPUTS).sub(1).square().mean().backward()
    optimizer.step()
    if isinstance(scheduler, torchs.ReduceLROnPlateau):
        scheduler.step(1.0)
    elif scheduler is not None:
        scheduler.step()


def assert_plain_weights(model, make_scheduler, label=""):
    plain, optimizer = make_training()
    scheduler = make_scheduler(optimizer)
    for _ in range(STEPS):
        train_step(plain, optimizer, scheduler)
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=1e-14, msg=label or None)


class Holder:
    """An object for `extra` whose state is that of its attribute."""

    def __init__(self, inner):
        self.inner = inner

    def state_dict(self):
        return {"inner": self.inner.state_dict()}

    def load_state_dict(self, state):
        self.inner.load_state_dict(state["inner"])


def job(folder, make_scheduler, place, stop):
    """Runs a script from its first line to the step `stop`. `place` says where it has its scheduler."""
    model, inner = make_training()
    if place == "before the wrapper":
        scheduler = make_scheduler(inner)
    optimizer = ReplicatedOptimizer(model, inner, restores_data=True)
    if place not in ("before the wrapper", "after the resume", "in the loop"):
        scheduler = make_scheduler(optimizer)
    if place == "in extra":
        optimizer.extra["schedule"] = scheduler
    if place == "inside extra":
        optimizer.extra["holder"] = Holder(scheduler)

    if folder.exists():
        optimizer.load(folder / "final")
    steps = optimizer.steps(stop, folder=folder)
    if place == "after the resume":
        scheduler = make_scheduler(optimizer)
    if place == "advanced by the script":
        for _ in range(optimizer.current_step()):
            scheduler.step()
    for iteration, _ in enumerate(steps):
        if place == "in the loop" and iteration == 0:
            scheduler = make_scheduler(optimizer)
        train_step(model, optimizer, scheduler)
    return model


def without_slurm_ft():
    for name in [name for name in os.environ if name.startswith(("SLURM_FT", "TORCHFT"))]:
        del os.environ[name]
    warnings.simplefilter("ignore")


def schedulers_through_two_resumes(folder, place, names):
    without_slurm_ft()
    assert set(torchs.__all__) - {"LRScheduler"} <= OF_TORCH.keys()
    for name in names:
        make_scheduler = (OF_TORCH | UNPICKLABLE)[name]
        for stop in STOPS:
            model = job(folder / name, make_scheduler, place, stop)
        assert_plain_weights(model, make_scheduler, name)
    assert "scheduler" not in notices._warnings


def resume_at_the_last_step(folder):
    """The second job saves without having trained."""
    without_slurm_ft()
    for stop in (3, 3, STEPS):
        model = job(folder / "run", OF_TORCH["OneCycleLR"], "after the resume", stop)
    assert_plain_weights(model, OF_TORCH["OneCycleLR"])


def own_format_and_own_loop():
    without_slurm_ft()
    saved = None
    for stop in STOPS:
        model, inner = make_training()
        optimizer = ReplicatedOptimizer(model, inner)
        if saved:
            model.load_state_dict(saved["model"])
            optimizer.load_state_dict(saved["optimizer"])
        scheduler = OF_TORCH["ConstantLR"](optimizer)
        while optimizer.current_step() < stop:
            train_step(model, optimizer, scheduler)
        saved = copy.deepcopy({"model": model.state_dict(), "optimizer": optimizer.state_dict()})
    assert_plain_weights(model, OF_TORCH["ConstantLR"])


def earlier_format(folder):
    """Earlier releases stored neither layouts nor adopted schedulers."""
    without_slurm_ft()
    for name, place in (("MultiStepLR", "in extra"), ("LambdaLR", "on the wrapper")):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(checkpoints, "LAYOUTS_KEY", "unknown")
            patch.setattr(checkpoints.ReplicatedState, "loop_state", lambda state: {"data": {}})
            job(folder / name, OF_TORCH[name], place, STOPS[0])
        for stop in STOPS[1:]:
            model = job(folder / name, OF_TORCH[name], place, stop)
        if place == "in extra":
            assert_plain_weights(model, OF_TORCH[name])
        assert ("scheduler" in notices._warnings) == (place != "in extra")


class History(torch.nn.Module):
    """Has integer keys, and containers that grow, shrink and change their type."""

    def __init__(self):
        super().__init__()
        self.split = enum.Enum("Split", "TRAIN").TRAIN  # no pickle could hold it
        self.values = {
            "fixed": {1: 0, self.split: 0},
            "by_step": {},
            "lists": defaultdict(lambda: [0]),
            "todo": dict.fromkeys(range(STEPS), 1.0),
            "records": [],
            "tensors": [],
            "joined": torch.zeros(0),
            "best": None,
        }

    def record(self, step):
        values = self.values
        values["fixed"][1] += 1
        values["fixed"][self.split] += 2
        values["by_step"][step] = {(step, "a"): Counter([step]), 0.5: torch.tensor(step), "empty": {}}
        values["lists"][step % 4].append(step)
        del values["todo"][step]
        values["records"].append({step: [step]})
        values["tensors"].append(torch.tensor(step, dtype=torch.int16))
        values["joined"] = torch.cat([values["joined"], torch.ones(1)])
        values["best"] = torch.tensor(step / 2)

    def describe(self):
        return repr(self.values | {"lists": dict(self.values["lists"])})

    def get_extra_state(self):
        return self.values

    def set_extra_state(self, state):
        self.values = state


def changing_structures(folder):
    without_slurm_ft()
    for stop in STOPS:
        model, inner = make_training()
        histories = model.history, in_extra, inside_extra = History(), History(), History()
        optimizer = ReplicatedOptimizer(model, inner, {"module": in_extra, "holder": Holder(inside_extra)})
        best = optimizer.extra["best"] = torch.nn.ModuleDict({"model": torch.nn.Linear(2, 1)})
        if stop != STOPS[0]:
            optimizer.load(folder / "final")
        for step in optimizer.steps(stop, folder=folder):
            train_step(model, optimizer)
            best.model.bias.data.fill_(step)
            for history in histories:
                history.record(step)

    expected = History()
    for step in range(STEPS):
        expected.record(step)
    for history in histories:
        assert history.describe() == expected.describe()
    plain = {"extra": {"best": {"model": torch.nn.Linear(2, 1).state_dict()}}}
    dcp.load(plain, checkpoint_id=folder / "final")
    assert plain["extra"]["best"]["model"]["bias"] == STEPS - 1


class LazyAverage:
    """Creates its tensors in the first step."""

    def __init__(self):
        self.shadow = {}

    def state_dict(self):
        return self.shadow

    def load_state_dict(self, state):
        self.shadow = state


def late_shards(folder):
    """Two ranks."""
    del os.environ["TORCHFT_LIGHTHOUSE"]
    torch.distributed.init_process_group("gloo")
    mesh = torch.distributed.init_device_mesh("cpu", (2,))
    model = torch.distributed.fsdp.fully_shard(torch.nn.Linear(2, 3).double(), mesh=mesh)
    average = LazyAverage()
    optimizer = ReplicatedOptimizer(model, torch.optim.SGD(model.parameters()), {"average": average})
    train_step(model, optimizer)
    saved = {0: model.weight.detach() * 2, "own": {number: number for number in range(1 + mesh.get_rank())}}
    average.shadow = saved
    optimizer.save(folder / "checkpoint")
    average.shadow = {}
    optimizer.load(folder / "checkpoint")
    assert average.shadow["own"] == saved["own"]
    assert torch.equal(average.shadow[0].to_local(), saved[0].to_local())


def draw_batches(source, seed):
    """Two ranks. Only the last one draws."""
    torch.distributed.init_process_group("gloo")
    model, inner = make_training()
    model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = ReplicatedOptimizer(model, inner)
    optimizer.extra["schedule"] = torchs.StepLR(optimizer, 1)
    optimizer.extra["average"] = torch.nn.Linear(1, 1)
    draws = {
        "own generator": numpy.random.default_rng(0).random,
        "numpy": numpy.random.rand,
        "torch": lambda: torch.rand(1),
    }
    if source == "sampler":
        draws[source] = functools.partial(next, iter(StepSampler(INPUTS, 1, optimizer)))
    if source == "loader and dropout":
        batches = iter(torch.utils.data.DataLoader(range(9), shuffle=True))
        draws[source] = lambda: torch.dropout(next(batches).float(), 0.5, train=True)
    if source == "position in extra":
        optimizer.extra["position"] = GeneratorState(generator := random.Random(0))
        draws[source] = generator.random
    for _ in optimizer.steps(2, seed=seed):
        if torch.distributed.get_rank() == 1 or source == "sampler":
            draws[source]()
        train_step(model, optimizer)
    send("trained")


def remember_own_loss():
    """The replicas begin with different weights, so the second one compares its state after the first step."""
    torch.distributed.init_process_group("gloo")
    replica = int(os.environ["REPLICA_GROUP_ID"])
    model, inner = make_training()
    model.bias.data += replica
    equal = LazyAverage()
    differing = LazyAverage()
    optimizer = ReplicatedOptimizer(model, inner, {"equal": equal, "own_loss": differing})
    scheduler = torchs.ExponentialLR(optimizer, 0.5)
    while optimizer.current_step() < 3:
        train_step(model, optimizer, scheduler)
        equal.shadow = {"step": optimizer.current_step()}
        differing.shadow = {"loss": replica}
    assert optimizer.manager.syncs > 3  # the script has advanced the scheduler after a failed step
    assert scheduler.last_epoch == 3 and inner.param_groups[0]["lr"] == 0.1 / 8
    send("trained")
