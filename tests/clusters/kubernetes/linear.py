"""Trains a linear model until the run folder has a file `finish`. It writes only to relative paths."""

import os
import time
from pathlib import Path

import torch


def build():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    return model, torch.optim.AdamW(model.parameters())


def train_step(model, optimizer, step):
    optimizer.zero_grad()
    inputs = torch.randn(4, generator=torch.Generator().manual_seed(step))
    model(inputs).square().sum().backward()
    optimizer.step()


def main():
    from slurm_ft.train import ReplicatedOptimizer, last_save, on_save, report

    os.environ["SLURM_FT_SAME_BATCHES"] = "1"  # a pod does not inherit it from the test
    torch.distributed.init_process_group()
    model, plain = build()
    optimizer = ReplicatedOptimizer(model, plain)
    on_save(lambda step: optimizer.save(f"linear/step-{step}"))
    if last := last_save():
        optimizer.load(last.path)
    with open("linear.starts", "a") as starts:
        print(optimizer.current_step(), file=starts)
    while not Path(os.environ["SLURM_FT_RUN"], "finish").exists():
        train_step(model, optimizer, optimizer.current_step())
        report(step=optimizer.current_step())
        time.sleep(0.2)
    torch.save((optimizer.current_step(), model.state_dict()), "linear.pt")


if __name__ == "__main__":
    main()
