"""Sharded states on a GPU. The plain variant does not call `keep`."""

import contextlib
import time

import torch
import torch.distributed as dist
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

from slurm_ft.train import keep

import harness  # isort: skip (it patches torch, which would keep later imports out of the zygote)

STEPS = 6
FORWARD_SECONDS = 0.08
"""Longer than the GPU lags. During this time, FSDP1's parameters point to other memory."""
WIDTH = 256
"""Half of a weight has more than 64 KiB, so the ranks that replicate it each keep a slice."""


class Net(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Linear(WIDTH, WIDTH), torch.nn.Dropout(0.1), torch.nn.Linear(WIDTH, WIDTH))
        self[1].register_forward_hook(harness.after_forward)
        self.register_buffer("passes", torch.zeros(1))

    def forward(self, inputs):
        time.sleep(FORWARD_SECONDS)
        self.passes += 1
        return super().forward(inputs)


def two_by_two():
    return init_device_mesh("cuda", (2, 2), mesh_dim_names=("replicate", "shard"))


def with_fsdp1(model, strategy="FULL_SHARD", bfloat16=False, offload=False, original=False):
    model = fsdp.FullyShardedDataParallel(
        model,
        sharding_strategy=fsdp.ShardingStrategy[strategy],
        mixed_precision=fsdp.MixedPrecision(torch.bfloat16) if bfloat16 else None,
        cpu_offload=fsdp.CPUOffload(offload),
        use_orig_params=original,
        device_id=torch.cuda.current_device(),
        device_mesh=two_by_two() if strategy == "HYBRID_SHARD" else None,
    )
    return model, torch.optim.AdamW(model.parameters())


def with_fsdp2(model, hybrid=False, offload=False):
    mesh = two_by_two() if hybrid else None
    policy = fsdp.CPUOffloadPolicy() if offload else fsdp.OffloadPolicy()
    for part in (model[0], model):
        fsdp.fully_shard(part, mesh=mesh, offload_policy=policy)
    return model, torch.optim.AdamW(model.parameters())


def with_zero(model):
    model = DistributedDataParallel(model.cuda())
    return model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW)


def with_deepspeed(model, stage):
    import deepspeed

    sizes = dict.fromkeys(("reduce_bucket_size", "allgather_bucket_size"), 200_000)
    config = {"train_micro_batch_size_per_gpu": 2, "zero_optimization": {"stage": stage, **sizes}}
    optimizer = torch.optim.AdamW(model.parameters())
    return deepspeed.initialize(model=model, optimizer=optimizer, config=config)[:2]


WRAPPERS = {"fsdp1": with_fsdp1, "fsdp2": with_fsdp2, "zero": with_zero, "deepspeed": with_deepspeed}


def train(folder, wrapper, **options):
    if not dist.is_initialized():
        torch.cuda.set_device(harness.RANK % torch.cuda.device_count())
        dist.init_process_group("nccl")
    model, optimizer = WRAPPERS[wrapper](Net(), **options)
    is_engine = wrapper == "deepspeed"
    kept = keep(model, optimizer, name=folder.parent.name) if folder.name == "protected" else None
    first = kept.restore().step if kept else 0
    for step in range(first, STEPS):
        harness.Training.done = lambda step=step: step
        inputs = torch.randn(2, WIDTH, generator=torch.Generator().manual_seed(step * harness.WORLD + harness.RANK))
        inputs = inputs.pin_memory().cuda(non_blocking=True)  # a blocking copy would let the GPU catch up
        loss = model(inputs).float().square().mean()
        model.backward(loss) if is_engine else loss.backward()
        with kept.step() if kept else contextlib.nullcontext():
            (model if is_engine else optimizer).step()
        optimizer.zero_grad()
    if kept:
        kept.close()
    return model, None


if __name__ == "__main__":
    harness.main(train)
