"""A backward pass that is replayed from a CUDA graph is refused."""

import pytest
import torch

from slurm_ft.errors import UsageError
from slurm_ft.train.replicas.optimizer.cuda_graphs import GraphGuard


@pytest.fixture
def captured(monkeypatch):
    monkeypatch.setattr(torch.cuda.graph, "default_capture_stream", object())


def train(steps_with_autograd):
    guard = GraphGuard()
    weight = torch.nn.Parameter(torch.ones(1))
    for step in range(12):
        if step in steps_with_autograd:
            weight.sum().backward()
        guard.before_update([weight])


@pytest.mark.parametrize("eager_steps", [(), range(6)])
def test_steps_without_autograd_are_refused_after_a_capture(captured, eager_steps):
    with pytest.raises(UsageError, match="CUDA graph"):
        train(eager_steps)


def test_script_with_a_graph_may_skip_some_backward_passes(captured):
    train(range(0, 12, 3))


def test_script_with_a_graph_may_assign_its_gradients(captured):
    guard = GraphGuard()
    weight = torch.nn.Parameter(torch.ones(1))
    for _ in range(12):
        (weight.grad,) = torch.autograd.grad(weight.sum(), weight)
        guard.before_update([weight])


def test_script_without_a_graph_may_skip_all():
    train(())
