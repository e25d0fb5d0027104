"""A torchft training of which one rank may change its own weights, as bad memory would.

Replicas have data, dropout and BatchNorm's statistics of their own, and equal parameters. With several ranks in a
replica these share their gradients by torch's DDP or FSDP, and then with the other replicas. Files in RUN_TEST are the
test's words: "sicken" to the sick rank, "finish" to replicas of one rank, which then end at the same step.
"""

from __future__ import annotations

import argparse
import os
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed
import torchft
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

import slurm_ft.train.ft
import slurm_ft.train.weights

slurm_ft.train.weights.MAX_OVERHEAD = 1.0  # sample every commit, even on a slow machine
WORDS = Path(os.environ["RUN_TEST"])
REPLICA, RANK = int(os.environ["REPLICA_GROUP_ID"]), int(os.environ["RANK"])

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=float, default=float("inf"))
parser.add_argument("--way", choices=["per-step", "ddp", "fsdp"], default="per-step")
parser.add_argument("--stock", action="store_true", help="torchft's own classes, as a script that knows nothing of us")
parser.add_argument("--sick", default="", help="REPLICA-RANK that changes its weights in its first attempt")
options = parser.parse_args()
if os.environ["SLURM_FT_ATTEMPT"] != "1":
    options.sick = ""

torch.manual_seed(0)
torch.set_num_threads(1)
ft: Any = torchft if options.stock else slurm_ft.train.ft
model: Any = nn.Sequential(nn.Linear(16, 64), nn.BatchNorm1d(64), nn.Dropout(0.5), nn.Linear(64, 2))
if options.way != "per-step":
    torch.distributed.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(model) if options.way == "ddp" else fully_shard(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)


def local(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def state_dict() -> dict[str, Any]:
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}


def load_state_dict(state: dict[str, Any]) -> None:
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])


manager = ft.Manager(
    pg=torchft.ProcessGroupGloo(timeout=timedelta(seconds=20)),
    min_replica_size=1,
    state_dict=state_dict,
    load_state_dict=load_state_dict,
    replica_id=f"replica_{REPLICA}",
    timeout=timedelta(seconds=40),
    # A peer is given the state before the forward pass: in the middle of it, FSDP would shard the model on one rank
    # and not yet on the other, which then wait for each other.
    use_async_quorum=options.way != "fsdp",
)
net = ft.DistributedDataParallel(manager, model) if options.way == "per-step" else model
chance = torch.Generator().manual_seed(10 * REPLICA + RANK + 1)
torch.manual_seed(10 * REPLICA + RANK + 1)  # for dropout
stepping = torchft.Optimizer(manager, optimizer)
finish = torch.zeros(1)

while manager.current_step() < options.steps and not finish:
    step = manager.current_step()
    stepping.zero_grad()
    data = torch.randn(8, 16, generator=chance)
    (net(data) - data[:, :2]).square().mean().backward()
    if options.way != "per-step":
        for work in [manager.allreduce(local(parameter.grad)) for parameter in model.parameters()]:
            work.wait()
    else:
        finish.fill_((WORDS / "finish").exists())
        manager.allreduce(finish).wait()
    stepping.step()
    if manager.current_step() == step:  # without a commit nobody knows what the others heard
        finish.zero_()
    together = manager.num_participants() == int(os.environ["NUM_REPLICA_GROUPS"])  # who comes later heals from here
    if options.sick == f"{REPLICA}-{RANK}" and together and (WORDS / "sicken").exists():
        options.sick = ""
        with torch.no_grad():
            local(next(iter(model.parameters()))).mul_(1.5)
print("END", [round(local(parameter).double().sum().item(), 5) for parameter in model.parameters()], flush=True)
manager.shutdown(wait=False)
