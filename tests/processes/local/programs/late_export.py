"""Replica 0 of three misses the last steps, and exports the model before and after the final save."""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist

STEPS = 8
BATCH = 6
INPUTS = torch.randn(STEPS * BATCH, 4, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


def make_model():
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = torch.nn.Linear(4, 1).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    return model, optimizer, torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=STEPS)


def backward(model, inputs):
    (model(inputs) - inputs.sin().sum(1, keepdim=True)).square().mean().backward()


def expected():
    model, optimizer, schedule = make_model()
    for inputs in INPUTS.split(BATCH):
        optimizer.zero_grad()
        backward(model, inputs)
        optimizer.step()
        schedule.step()
    return {"weight": model.weight.detach(), "bias": 2 * model.bias.detach()}


def wait_until(condition):
    while not condition():
        time.sleep(0.05)


def main():
    from slurm_ft.train import GlobalBatchLoader, ReplicatedOptimizer

    replica = int(os.environ["REPLICA_GROUP_ID"])
    dist.init_process_group("gloo")
    exports = replica == 0 and dist.get_rank() == 0
    module, inner, schedule = make_model()
    model = torch.nn.parallel.DistributedDataParallel(module)
    optimizer = ReplicatedOptimizer(model, inner, extra={"schedule": schedule})
    loader = GlobalBatchLoader(INPUTS, 1, optimizer, BATCH, shuffle=False)
    Path(f"ready-{replica}").touch()
    wait_until(lambda: len(list(Path().glob("ready-*"))) == 3)
    while optimizer.current_step() < STEPS:
        for inputs in loader:
            backward(model, inputs)
        optimizer.step()
        schedule.step()
        if replica == 0 and optimizer.current_step() >= STEPS - 3:
            wait_until(Path("final/.metadata").exists)
    optimizer.save("last")
    assert schedule.last_epoch == STEPS
    if exports:
        torch.save(module.weight.detach(), "before.pt")
    module.bias.data *= 2  # like swapping in an average, this must take effect once
    optimizer.save("final", final=True)
    if exports:
        torch.save(module.state_dict(), "after.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
