"""A script's own loop, with the proportions of Llama 3: python -m steps.loop fsdp|ddp. It records its steps."""

from __future__ import annotations

import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from steps import recording
from steps.timeline import LAYERS, RANKS, STEPS

WIDTH = 64
VOCABULARY = 2048


class Layer(nn.Module):
    """Has the nine parameters of a transformer's layer. What it computes does not matter."""

    def __init__(self) -> None:
        super().__init__()
        attention = [(WIDTH, WIDTH), (16, WIDTH), (16, WIDTH), (WIDTH, WIDTH)]
        feed_forward = [(224, WIDTH), (224, WIDTH), (WIDTH, 224)]
        norms = [(WIDTH,), (WIDTH,)]
        self.weights = nn.ParameterList(0.02 * torch.randn(shape) for shape in [*attention, *feed_forward, *norms])

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        query, key, value, output, gate, up, down, first_norm, second_norm = self.weights
        x = x + (x * first_norm) @ query.T @ output.T + x @ key.T @ value
        return x + ((x * second_norm) @ gate.T * (x @ up.T)) @ down.T


def distribute(model: nn.Sequential, wrapper: str) -> nn.Module:
    if wrapper == "ddp":
        return nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.25)  # about one bucket per layer
    if recording.is_stock():
        mesh = dist.init_device_mesh("cuda", (2, RANKS), mesh_dim_names=("across", "within"))
    else:
        mesh = dist.init_device_mesh("cuda", (RANKS,))
    for module in (*model, model):
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    return model


def main(wrapper: str) -> None:
    os.environ["SLURM_FT_SAME_BATCHES"] = "1"  # only the time matters
    recording.place_rank()
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    torch.manual_seed(0)
    layers = [Layer() for _ in range(LAYERS)]
    head = nn.Sequential(nn.RMSNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY, bias=False))
    model = distribute(nn.Sequential(nn.Embedding(VOCABULARY, WIDTH), *layers, head).cuda(), wrapper)
    recording.observe(layers, model.parameters(), is_sharded=wrapper == "fsdp")
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    if not recording.is_stock():
        from slurm_ft.train import ReplicatedOptimizer

        optimizer = ReplicatedOptimizer(model, optimizer)
    for step in range(1, STEPS + 1):
        assert recording.is_stock() or optimizer.current_step() == step - 1  # a loop that never reads it is refused
        recording.begin_step(step)
        tokens = torch.randint(VOCABULARY, (4,)).cuda()
        optimizer.zero_grad()
        recording.note("pass")
        model(tokens).float().square().mean().backward()
        recording.note("pass end")
        if not recording.is_stock():
            optimizer.average_gradients()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0, foreach=True)
        optimizer.step()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1])
