#!/usr/bin/env python
"""A DDP loop with `keep`. With $KILL, its last rank dies once, after step 5."""

import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist

from slurm_ft.train import keep


def main():
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
    optimizer = torch.optim.AdamW(model.parameters())
    kept = keep(model, optimizer)
    kept.restore()
    for step in range(kept.count, 8):
        if "KILL" in os.environ and rank == dist.get_world_size() - 1 and step == 5 and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        batch = torch.randn(4, 8, generator=torch.Generator().manual_seed(100 * step + rank))
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        with kept.step():
            optimizer.step()
        if rank == 0:
            with open("updates", "a") as file:
                print(step + 1, file=file)
    weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
    Path(f"weights.{rank}").write_bytes(weights)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
