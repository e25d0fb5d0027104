"""Replicas whose weights can be compared with plain PyTorch's: `expected(steps)` is the model without any failure.

The training ends at the step in the file `steps`. hooks.py adds faults, for example in `after_step`.
"""

import os
import runpy
import time
from pathlib import Path

import torch
import torch.distributed as dist


def make_model():
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = torch.nn.Linear(4, 1).double()
    return model, torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)


def backward(model, step):
    """All replicas train the same batch, so the average does not depend on who takes part."""
    inputs = torch.randn(8, 4, generator=torch.Generator().manual_seed(step), dtype=torch.float64)
    (model(inputs) - inputs.sin().sum(1, keepdim=True)).square().mean().backward()


def expected(steps):
    model, optimizer = make_model()
    for step in range(steps):
        optimizer.zero_grad()
        backward(model, step)
        optimizer.step()
    return model.state_dict()


def main():
    from slurm_ft.train import ReplicatedOptimizer, last_save, on_save, report

    hooks = runpy.run_path("hooks.py")
    dist.init_process_group("gloo")
    model, inner = make_model()
    model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = ReplicatedOptimizer(model, inner)
    on_save(lambda step: optimizer.save(f"checkpoints/step-{step}"))
    if last := last_save():
        optimizer.load(last.path)
    Path(f"ready-{os.environ['SLURM_FT_REPLICA']}").touch()
    while len(list(Path().glob("ready-*"))) < int(os.environ["NUM_REPLICA_GROUPS"]):
        time.sleep(0.05)
    while optimizer.current_step() < int(Path("steps").read_text()):
        optimizer.zero_grad()
        backward(model, optimizer.current_step())
        time.sleep(0.05)
        if optimizer.step():
            report(step=optimizer.current_step())
            hooks.get("after_step", lambda step: None)(optimizer.current_step())
    optimizer.save("final", final=True)
    assert os.path.exists("final/.metadata") or os.path.exists("may-fail")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
