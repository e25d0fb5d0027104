"""A hand-written loop under DDP, FSDP or DeepSpeed. The plain variant does not call `keep`."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any

from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

if TYPE_CHECKING:
    from slurm_ft.training_check.programs.workload import BATCH_SIZE, Model, Workload, adamw
else:
    from workload import BATCH_SIZE, Model, Workload, adamw


def with_ddp(model: Model, work: Workload) -> tuple[Any, Any]:
    return DistributedDataParallel(model.to(work.device)), adamw(model)


def with_fsdp1(model: Model, work: Workload) -> tuple[Any, Any]:
    """Without `use_orig_params`, which is the default, a forward pass points the parameters at other memory."""
    wrapper = fsdp.FullyShardedDataParallel(model, device_id=work.device)
    return wrapper, adamw(wrapper)


def with_fsdp2(model: Model, work: Workload) -> tuple[Any, Any]:
    mesh = init_device_mesh(work.device.type, (work.ranks,))
    policy = fsdp.CPUOffloadPolicy() if work.task.wrapper == "offload" else fsdp.OffloadPolicy()
    for module in (*model.layers, model):
        fsdp.fully_shard(module, mesh=mesh, offload_policy=policy)
    return model, adamw(model)


def with_zero(model: Model, work: Workload) -> tuple[Any, Any]:
    import deepspeed

    buckets = dict.fromkeys(("reduce_bucket_size", "allgather_bucket_size"), work.task.width**2)
    config = {"train_micro_batch_size_per_gpu": BATCH_SIZE, "zero_optimization": {"stage": 2, **buckets}}
    engine, optimizer, *_ = deepspeed.initialize(model=model, optimizer=adamw(model), config=config)
    return engine, optimizer


WRAPPERS = {
    "ddp": with_ddp,
    "fsdp1": with_fsdp1,
    "fsdp2": with_fsdp2,
    "offload": with_fsdp2,
    "zero": with_zero,
}


def main() -> None:
    work = Workload()
    model, optimizer = WRAPPERS[work.task.wrapper](work.model(), work)
    is_engine = work.task.wrapper == "zero"
    kept = None
    if work.task.is_protected:
        from slurm_ft.train import keep

        kept = keep(model, optimizer)
    first = kept.restore().step if kept else 0
    for step in range(first + 1, work.task.steps + 1):
        work.step = step
        inputs = work.batch(step * work.ranks + work.rank)
        if work.task.uses_gpu:  # a blocking copy would let the GPU catch up
            inputs = inputs.pin_memory().to(work.device, non_blocking=True)
        work.kill_if_due("forward")
        loss = model(inputs)["loss"]
        if is_engine:
            model.backward(loss)
        else:
            loss.backward()
        with kept.step() if kept else contextlib.nullcontext():
            (model if is_engine else optimizer).step()
        optimizer.zero_grad()
        work.updated(model)
    if kept:
        kept.close()
    work.finish()


if __name__ == "__main__":
    main()
