"""A DDP loop with two large buffers: a constant table, and a queue that each forward pass advances.

Appends its updates and a digest of its final state to RECORDS. With `keep`, rank 0 is killed once before each of the
steps in KILLS: the survivor then waits in the broadcast of the buffers, or in the reduction of the gradients.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

from slurm_ft.train import keep

STEPS = 6
KILLS = {3: "forward", 5: "backward"}
WIDTH = 512
ROWS = 1024  # 2 MiB, which is more than the ranks exchange at each step


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("table", torch.arange(float(ROWS * WIDTH)).sin().reshape(ROWS, WIDTH))
        self.register_buffer("queue", torch.ones(ROWS, WIDTH))
        self.layers = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        table = self.get_buffer("table")
        queue = self.get_buffer("queue")
        queue.mul_(0.5).add_(table)
        outputs: torch.Tensor = self.layers(inputs + queue[: len(inputs)])
        return outputs


def record(**fields: object) -> None:
    with records.open("a") as file:
        print(json.dumps({"rank": rank, **fields}), file=file)


def kill_once(step: int, place: str) -> None:
    marker = records.with_name(f"killed-{step}")
    if is_protected and rank == 0 and KILLS.get(step) == place and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


records = Path(sys.argv[1])
is_protected = sys.argv[2] == "keep"
device = sys.argv[3]
rank = int(os.environ["RANK"])
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if device == "cuda" else "gloo")
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(Model().to(device))
optimizer = torch.optim.AdamW(model.parameters())
kept = keep(model, optimizer) if is_protected else None
first = kept.restore().step if kept else 0
for step in range(first + 1, STEPS + 1):
    inputs = torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(100 * step + rank)).to(device)
    kill_once(step, "forward")
    loss = (model(inputs) - inputs).square().mean()
    kill_once(step, "backward")
    loss.backward()
    with kept.step() if kept else contextlib.nullcontext():
        optimizer.step()
    optimizer.zero_grad()
    record(step=step)
state = b"".join(tensor.cpu().numpy().tobytes() for tensor in model.state_dict().values())
record(digest=hashlib.sha256(state).hexdigest())
if kept:
    kept.close()
dist.barrier()
dist.destroy_process_group()
