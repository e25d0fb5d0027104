"""A torchft script in which one rank can corrupt its own weights, as faulty memory would.

Replicas have equal parameters but different data, dropout masks and BatchNorm statistics. The ranks of a replica reduce
gradients with DDP or FSDP, and then across replicas. Files in RUN_TEST control the script: `sicken` triggers the
corruption, and `finish` ends single-rank replicas at a common step.
"""

from __future__ import annotations

import argparse
import os
import time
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
import slurm_ft.train.runtime.monitors.weights

slurm_ft.train.runtime.monitors.weights.MAX_OVERHEAD = 1.0  # sample every commit, even on a slow machine
CONTROL_DIR = Path(os.environ["RUN_TEST"])
REPLICA = int(os.environ["REPLICA_GROUP_ID"])
RANK = int(os.environ["RANK"])

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=float, default=float("inf"))
parser.add_argument("--way", choices=["per-step", "ddp", "fsdp"], default="per-step")
parser.add_argument("--stock", action="store_true", help="use torchft's classes instead of slurm-ft's")
parser.add_argument("--sick", default="", help="REPLICA-RANK that corrupts its weights in its first attempt")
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
    # Send the state to a healing peer before the forward pass. During the pass, FSDP could reshard the model on one
    # rank but not yet on the other, and they would deadlock.
    use_async_quorum=options.way != "fsdp",
)
net = ft.DistributedDataParallel(manager, model) if options.way == "per-step" else model
generator = torch.Generator().manual_seed(10 * REPLICA + RANK + 1)
torch.manual_seed(10 * REPLICA + RANK + 1)  # for dropout
ft_optimizer = torchft.Optimizer(manager, optimizer)
finish = torch.zeros(1)

while manager.current_step() < options.steps and not finish:
    step = manager.current_step()
    time.sleep(0.02)  # leaves the CPU to a peer that is starting
    ft_optimizer.zero_grad()
    data = torch.randn(8, 16, generator=generator)
    (net(data) - data[:, :2]).square().mean().backward()
    if options.way != "per-step":
        for work in [manager.allreduce(local(parameter.grad)) for parameter in model.parameters()]:
            work.wait()
    else:
        finish.fill_((CONTROL_DIR / "finish").exists())
        manager.allreduce(finish).wait()
    ft_optimizer.step()
    if manager.current_step() == step:  # without a commit, peers may not have seen the flag
        finish.zero_()
    all_joined = manager.num_participants() == int(os.environ["NUM_REPLICA_GROUPS"])  # a late joiner could heal from us
    if options.sick == f"{REPLICA}-{RANK}" and all_joined and (CONTROL_DIR / "sicken").exists():
        options.sick = ""
        with torch.no_grad():
            local(next(iter(model.parameters()))).mul_(1.5)
print("END", [round(local(parameter).double().sum().item(), 5) for parameter in model.parameters()], flush=True)
manager.shutdown(wait=False)
os._exit(0)  # one of torch's threads may abort the process while Python shuts down
