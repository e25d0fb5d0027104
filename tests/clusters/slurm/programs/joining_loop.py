"""A GlobalBatchLoader loop that trains until the file `last-step` names its end. `reference` is plain PyTorch."""

import sys
import time
from pathlib import Path

import torch

from slurm_ft.train import GlobalBatchLoader, ReplicatedOptimizer

BATCH = 4
INPUTS = torch.randn(16 * BATCH, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
LAST_STEP = Path("last-step")


def make_model():
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = torch.nn.Linear(4, 2).double()
    return model, torch.optim.Adam(model.parameters(), lr=0.01)  # it never settles, so every step shows in the weights


def backward(model, inputs):
    (model(inputs) - inputs[:, :2].sin()).square().mean().backward()


def reference(steps):
    model, optimizer = make_model()
    batches = INPUTS.split(BATCH)
    for step in range(steps):
        optimizer.zero_grad()
        backward(model, batches[step % len(batches)])
        optimizer.step()
    return model.state_dict()


def main(pause):
    model, adam = make_model()
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = ReplicatedOptimizer(model, adam)
    loader = GlobalBatchLoader(INPUTS, 1, optimizer, BATCH, shuffle=False)
    for _ in optimizer.steps(10**6):
        time.sleep(pause)
        for inputs in loader:
            backward(model, inputs)
        optimizer.step()
        if LAST_STEP.exists() and optimizer.current_step() >= int(LAST_STEP.read_text()):
            break
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main(float(sys.argv[1]))
