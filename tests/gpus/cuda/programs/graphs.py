"""Trains with CUDA graphs. The argument is `callables`, or the step at which to capture the whole backward pass."""

import copy
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch.nn.functional import mse_loss

from slurm_ft.train import GlobalBatchLoader, ReplicatedOptimizer

STEPS = 12

torch.manual_seed(0)
plain = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))
model = copy.deepcopy(plain).cuda()
inputs = torch.randn(STEPS * 32, 8)
targets = inputs.sum(1, keepdim=True)


def wait_for_replica_1():
    """Otherwise replica 0 could finish alone. --min-replicas=2 would prevent that too, but also the takeover."""
    ready = Path("replica_1_is_ready")
    if os.environ["SLURM_FT_REPLICA"] == "1":
        ready.touch()
    while not ready.exists():
        time.sleep(0.01)


def train_graphed_callable():
    graphed = torch.cuda.make_graphed_callables(model, (torch.zeros(16, 8, device="cuda"),))
    optimizer = ReplicatedOptimizer(graphed, torch.optim.SGD(model.parameters(), lr=0.05))
    loader = GlobalBatchLoader(torch.utils.data.TensorDataset(inputs, targets), 16, optimizer, shuffle=False)
    wait_for_replica_1()
    for step in optimizer.steps(STEPS):
        if step >= 5 and (os.environ["SLURM_FT_REPLICA"], os.environ["SLURM_FT_ATTEMPT"]) == ("1", "1"):
            os.kill(os.getpid(), signal.SIGKILL)
        for x, y in loader:
            mse_loss(graphed(x.cuda()), y.cuda()).backward()
        optimizer.step()

    reference = torch.optim.SGD(plain.parameters(), lr=0.05)
    for x, y in zip(inputs.split(32), targets.split(32), strict=True):
        reference.zero_grad()
        mse_loss(plain(x), y).backward()
        reference.step()
    torch.testing.assert_close(model.cpu().state_dict(), plain.state_dict())


def train_whole_graph(capture_at):
    optimizer = ReplicatedOptimizer(model, torch.optim.SGD(model.parameters(), lr=0.05), restores_data=True)
    x = inputs.cuda()
    y = targets.cuda()
    graph = None
    for step in optimizer.steps(STEPS):
        if graph is None and step >= capture_at:
            graph = torch.cuda.CUDAGraph()
            optimizer.zero_grad()
            with torch.cuda.graph(graph):
                mse_loss(model(x), y).backward()
        if graph is None:
            optimizer.zero_grad()
            mse_loss(model(x), y).backward()
        else:
            graph.replay()
        optimizer.step()


if sys.argv[1] == "callables":
    train_graphed_callable()
else:
    train_whole_graph(int(sys.argv[1]))
