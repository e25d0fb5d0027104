import contextlib

import torch
import torch.distributed as dist
from accelerate import Accelerator
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from slurm_ft.train import keep

import harness  # isort: skip (it patches torch, which would keep later imports out of the zygote)


def train(folder, wrapper, stage=0, width=16, **options):
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    model = harness.Net(width)
    data = harness.Data(3)
    sampler = DistributedSampler(data)
    loader = DataLoader(data, 2, sampler=sampler)
    accumulate = contextlib.nullcontext
    backward = torch.Tensor.backward
    if wrapper in ("ddp", "zero", "fsdp"):
        # A snapshot lacks the order of DDP's buckets, which changes the rounding with more than two ranks.
        settings = {"find_unused_parameters": wrapper == "zero" and harness.WORLD > 2}  # DDP then keeps its first order
        model = fully_shard(model) if wrapper == "fsdp" else DistributedDataParallel(model, **settings)
    if wrapper == "hsdp":
        mesh = dist.init_device_mesh("cpu", (2, harness.WORLD // 2), mesh_dim_names=("replicate", "shard"))
        model = fully_shard(model, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    if wrapper == "zero":
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=1e-2)
    schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    if wrapper == "accelerate":
        accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
        model, optimizer, schedule, loader = accelerator.prepare(model, optimizer, schedule, DataLoader(data, 2, True))
        accumulate = accelerator.accumulate
        backward = accelerator.backward
    if wrapper == "deepspeed":
        import deepspeed

        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it takes minutes to compile
        sizes = dict.fromkeys(("reduce_bucket_size", "allgather_bucket_size"), 10_000)
        config = {"train_micro_batch_size_per_gpu": 2, "zero_optimization": {"stage": stage, **sizes}}
        model, optimizer, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
        backward = model.backward

    kept = keep(model, optimizer, {"schedule": schedule}, name="-".join(folder.parts), **options)
    kept.restore()
    harness.Training.done = lambda: kept.count
    for epoch in range(kept.epoch, 2):
        sampler.set_epoch(epoch)
        for batch in kept.batches(loader):
            with accumulate(model):
                backward(model(**batch)["loss"])
                with kept.step():
                    (model if wrapper == "deepspeed" else optimizer).step()
                    schedule.step()
                optimizer.zero_grad()
    kept.close()
    return model, kept.count


if __name__ == "__main__":
    harness.main(train)
