"""The rank program of scripts/bench/step_overhead: timed_steps.py ddp|fsdp STEPS SECONDS."""

import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from slurm_ft.train import ReplicatedOptimizer

LAYERS = 8
WIDTH = 512
WARM_UP = 2
KIND = sys.argv[1]
STEPS = int(sys.argv[2])
SECONDS = float(sys.argv[3])


class Layer(torch.nn.Linear):
    def forward(self, x):
        time.sleep(SECONDS / LAYERS / 3)
        y = super().forward(x)
        y.register_hook(lambda _: time.sleep(SECONDS / LAYERS * 2 / 3))
        return y


def bytes_sent():
    rows = [line.replace(":", " ").split() for line in Path("/proc/net/dev").read_text().splitlines()[2:]]
    return sum(int(row[9]) for row in rows if row[0] != "lo")


def build(mesh):
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(Layer(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
    if KIND == "ddp":
        group = mesh.get_group() if mesh.ndim == 1 else None
        model = torch.nn.parallel.DistributedDataParallel(model, process_group=group, bucket_cap_mb=1)
    else:
        for module in (*model, model):
            fully_shard(module, mesh=mesh)
    return model, torch.optim.SGD(model.parameters(), lr=0.01)


def step(model, optimizer):
    dist.barrier()  # or one method would pay for the other's slowest rank
    began = time.monotonic()
    before = bytes_sent()
    optimizer.zero_grad()
    model(torch.randn(1, WIDTH)).sum().backward()
    optimizer.step()
    return time.monotonic() - began, bytes_sent() - before


def main():
    run = Path(os.environ["SLURM_FT_RUN"])
    ranks = int(os.environ["WORLD_SIZE"])
    rank = int(os.environ["REPLICA_GROUP_ID"]) * ranks + int(os.environ["RANK"])
    # The default process group spans both replicas here, for the baseline.
    dist.init_process_group("gloo", store=dist.FileStore(str(run / "store")), rank=rank, world_size=2 * ranks)
    mesh = dist.init_device_mesh("cpu", (2, ranks), mesh_dim_names=("across", "within"))
    model, optimizer = build(mesh["within"])
    replicated = ReplicatedOptimizer(model, optimizer)
    methods = {
        "plain DDP" if KIND == "ddp" else "plain HSDP": build(mesh),
        f"ReplicatedOptimizer, {KIND.upper()}": (model, replicated),
    }
    own = torch.tensor([[step(*method) for method in methods.values()] for _ in range(WARM_UP + STEPS)][WARM_UP:])
    dist.all_reduce(own, dist.ReduceOp.MAX)  # a step lasts as long as its slowest rank
    assert replicated.current_step() == WARM_UP + STEPS, "a step has failed"
    if rank == 0:
        (run / "steps.json").write_text(json.dumps(dict(zip(methods, own.transpose(0, 1).tolist(), strict=True))))
    dist.barrier()


if __name__ == "__main__":
    main()
