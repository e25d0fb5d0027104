"""Loops that call the scaler, the loader and the optimizer in other orders than the templates do."""

from __future__ import annotations

import copy
import os

import pytest

pytest.importorskip("torchft")

import torch
from replicated_workers import linear

from slurm_ft.errors import UsageError
from slurm_ft.train import GlobalBatchLoader, ReplicatedOptimizer


def scaled(enabled, skip, average):
    net, optimizer = linear()
    scaler = torch.amp.GradScaler("cpu", enabled=enabled)
    for step in range(4):
        optimizer.zero_grad()
        scaler.scale(net.weight.sum() * (1 + 2 * int(os.environ["REPLICA_GROUP_ID"]))).backward()
        scaler.unscale_(optimizer)
        if average:
            optimizer.average_gradients()
        assert step == 0 or net.weight.grad.item() == 2  # in step 0, only the first replica has the initial weights
        if step != skip:
            scaler.step(optimizer)
        scaler.update()
    assert optimizer.current_step() == 4


@pytest.mark.parametrize(
    "options", [(False, None, False), (True, 1, False), (True, None, True)], ids=["disabled", "skipped", "averaged"]
)
def test_unscale_averages_once_per_step(start_run, options):
    run = start_run(2, min_replicas=2)
    ranks = [run.start(scaled, *options, replica=replica)[0] for replica in range(2)]
    assert run.join(ranks) == [0, 0], run.log(0)


def random_update():
    torch.distributed.init_process_group("gloo")
    net = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    optimizer = ReplicatedOptimizer(net, torch.optim.SGD(net.parameters()))
    for x in GlobalBatchLoader(torch.ones(4, 1), 1, optimizer):
        net(x).sum().backward()
    noise = [None, None]
    torch.distributed.all_gather_object(noise, torch.rand(4).tolist())
    assert noise[0] == noise[1]


def test_ranks_draw_the_same_numbers_in_the_update(start_run):
    run = start_run(1)
    assert run.join(run.start(random_update, replica=0, ranks=2)) == [0, 0], run.log(0)


def late_backward(folder):
    net, optimizer = linear()
    torch.cat([net(x) for x in GlobalBatchLoader(torch.ones(4, 1), 1, optimizer)]).sum().backward()
    with pytest.raises(UsageError, match="not averaged"):
        optimizer.step()


def evaluation(folder):
    _, optimizer = linear()
    with torch.no_grad(), pytest.raises(UsageError, match="plain DataLoader"):
        list(GlobalBatchLoader(torch.ones(4, 1), 1, optimizer))
    assert optimizer.manager.current_step() == 0


def late_extra(folder):
    net, optimizer = linear()
    optimizer.extra = {name: torch.optim.lr_scheduler.MultiStepLR(optimizer, [3]) for name in ("early", "late")}
    net.weight.sum().backward()
    optimizer.step()
    optimizer.save(folder / "checkpoint")
    del optimizer.extra["late"]
    with pytest.warns(UserWarning, match=r"not loaded \(extra.late\."):
        optimizer.load(folder / "checkpoint")


@pytest.mark.parametrize("program", [late_backward, evaluation, late_extra])
def test_mistake_is_reported(start_run, tmp_path, program):
    run = start_run(1)
    assert run.join(run.start(program, tmp_path, replica=0)) == [0], run.log(0)


def load_after_backward(folder):
    net, optimizer = linear()
    net(torch.ones(1)).sum().backward()
    optimizer.step()
    optimizer.save(folder / "checkpoint")
    optimizer.state.clear()  # as in a new process that has warmed up its model
    optimizer.load(folder / "checkpoint")
    assert optimizer.state[net.weight]["exp_avg"].item() == pytest.approx(0.1)


def test_load_after_a_backward_pass_restores_the_optimizer(start_run, tmp_path):
    run = start_run(1)
    assert run.join(run.start(load_after_backward, tmp_path, replica=0)) == [0], run.log(0)


def train_one_step(net, optimizer, loader):
    """Returns the examples of the step, and a random number from the pass of each, as dropout would draw it."""
    numbers = []
    for x in loader:
        numbers.append(torch.rand(()).item())
        net(x).sum().backward()
    assert optimizer.step()
    return loader.trained, numbers


def resume_with_a_larger_batch():
    net, optimizer = linear()
    data = torch.ones(16, 1)
    loader = GlobalBatchLoader(data, 1, optimizer, 2, shuffle=False)
    _, first_numbers = train_one_step(net, optimizer, loader)
    checkpoint = copy.deepcopy(optimizer.state_dict())
    _, numbers = train_one_step(net, optimizer, loader)
    optimizer.load_state_dict(checkpoint)
    larger = GlobalBatchLoader(data, 1, optimizer, 4, shuffle=False)
    examples, repeated_numbers = train_one_step(net, optimizer, larger)
    assert examples == [2, 3, 4, 5], examples
    assert repeated_numbers[:2] == numbers != first_numbers, (repeated_numbers, numbers, first_numbers)


def test_resume_with_a_larger_batch_continues_at_the_next_example(start_run):
    run = start_run(1)
    assert run.join(run.start(resume_with_a_larger_batch, replica=0)) == [0], run.log(0)
