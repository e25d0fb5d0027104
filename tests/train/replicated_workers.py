"""The rank programs of test_replicated.py. See replicas.py."""

from __future__ import annotations

import hashlib
import os
import signal
from typing import Any

from train_workers import send

RANKS, REPLICAS = 2, 2


def model(kind: str, seed: int) -> Any:
    import torch
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from torch.nn.parallel import DistributedDataParallel

    torch.manual_seed(seed)
    # With 7 rows a shard is larger than the other; the idle layer has no gradient.
    layers = torch.nn.Sequential(torch.nn.Linear(8, 7, bias=False), torch.nn.BatchNorm1d(7), torch.nn.Linear(7, 1))
    layers[0].idle = torch.nn.Linear(2, 2)
    if kind == "ddp":
        return DistributedDataParallel(layers, find_unused_parameters=True)
    return fully_shard(layers, mesh=init_device_mesh("cpu", (dist.get_world_size(),))) if kind == "fsdp" else layers


def batch(step: int, number: int) -> Any:
    import torch

    return torch.randn(4, 8, generator=torch.Generator().manual_seed(1000 * step + number))


def loss(net: Any, step: int, number: int) -> Any:
    x = batch(step, number)
    return (net(x) - x.sum(1, keepdim=True)).pow(2).mean()


def weights(net: Any) -> dict[str, Any]:
    """The whole parameters, by their names in the model itself. A collective with FSDP."""
    return {
        name.removeprefix("module."): (value.full_tensor() if hasattr(value, "full_tensor") else value).detach()
        for name, value in net.named_parameters()
    }


def digest(values: dict[str, Any]) -> str:
    return hashlib.sha256(b"".join(value.numpy().tobytes() for value in values.values())).hexdigest()


def reference_weights(steps: int) -> dict[str, Any]:
    """Returns the weights of a single process that trains on the batches of all ranks."""
    import torch

    net = model("", seed=0)
    optimizer = torch.optim.AdamW(net.parameters(), lr=0.01)
    for step in range(steps):
        optimizer.zero_grad()
        for number in range(RANKS * REPLICAS):
            (loss(net, step, number) / (RANKS * REPLICAS)).backward()
        optimizer.step()
    return weights(net)


def train(kind: str, steps: int, seeds: tuple[int, int] = (0, 0), dies_at: int = 0, together_from: int = 0) -> None:
    """Trains, and reports a digest of the weights and their distance from the single-process reference.

    The last rank dies in an all-reduce at step `dies_at`. From step `together_from`, a commit needs all replicas.
    """
    import torch
    import torch.distributed as dist

    from slurm_ft.train import ReplicatedOptimizer

    dist.init_process_group("gloo")
    replica, rank = int(os.environ["REPLICA_GROUP_ID"]), dist.get_rank()
    net = model(kind, seeds[replica])
    optimizer = ReplicatedOptimizer(net, torch.optim.AdamW(net.parameters(), lr=0.01))
    if dies_at and (replica, rank) == (REPLICAS - 1, RANKS - 1):
        die_in_reduction(optimizer.manager, dies_at)
    while (step := optimizer.current_step()) < steps:
        optimizer.manager._min_replica_size = REPLICAS if step >= together_from else 1
        optimizer.zero_grad()
        loss(net, step, replica * RANKS + rank).backward()
        optimizer.step()
    actual = weights(net)
    apart = max(float((value - actual[name]).abs().max()) for name, value in reference_weights(steps).items())
    send("trained", digest=digest(actual), apart=apart, heals=optimizer.manager.heals)
    dist.destroy_process_group()


def checkpoint(kind: str, folder: str, load: bool) -> None:
    """Train five steps, with a checkpoint after the third; or with `load` the last two, from that checkpoint."""
    import torch
    import torch.distributed as dist

    from slurm_ft.train import ReplicatedOptimizer

    dist.init_process_group("gloo")
    net = model(kind, seed=int(load))
    optimizer = ReplicatedOptimizer(net, torch.optim.AdamW(net.parameters(), lr=0.01))
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, max_lr=0.01, total_steps=10)
    optimizer.extra["schedule"] = schedule
    if load:
        optimizer.load(folder)
        assert optimizer.current_step() == 3
    while (step := optimizer.current_step()) < 5:
        optimizer.zero_grad()
        loss(net, step, 0).backward()
        optimizer.step()
        schedule.step()
        if optimizer.current_step() == 3:
            assert optimizer.save(folder) == folder
    send("trained", digest=digest(weights(net)))
    dist.destroy_process_group()


def scaled() -> None:
    """Two steps with a GradScaler, which leaves the first out, and with clipping."""
    import torch

    from slurm_ft.train import ReplicatedOptimizer

    net, scaler = torch.nn.Linear(8, 1), torch.amp.GradScaler("cpu")
    before = digest(weights(net))
    store = torch.distributed.TCPStore("127.0.0.1", int(os.environ["MASTER_PORT"]), is_master=True)
    optimizer = ReplicatedOptimizer(net, torch.optim.SGD(net.parameters(), lr=0.1))
    for factor in (float("inf"), 1.0):
        optimizer.zero_grad()
        scaler.scale(loss(net, 0, 0) * factor).backward()
        optimizer.average_gradients()
        scaler.unscale_(optimizer)
        torch.nn.utils.clip_grad_norm_(net.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        assert (digest(weights(net)) == before) == (factor != 1.0)
    assert optimizer.current_step() == 2 and all(value.isfinite().all() for value in net.parameters())
    send("trained")
    del store


def die_in_reduction(manager: Any, step: int) -> None:
    """Kills this rank during its first all-reduce at or after `step`."""
    reduce = manager.allreduce

    def allreduce(*tensors: Any, **kwargs: Any) -> Any:
        work = reduce(*tensors, **kwargs)
        if manager.current_step() >= step:
            send("dying")
            os.kill(os.getpid(), signal.SIGKILL)
        return work

    manager.allreduce = allreduce


def refusals() -> None:
    """Setups that would train different models are rejected, with the fix in the message."""
    from types import SimpleNamespace

    import pytest
    import torch

    from slurm_ft.errors import UsageError
    from slurm_ft.train import ReplicatedOptimizer, ft, local_sgd

    net, two = torch.nn.Linear(2, 2), SimpleNamespace(_group_world_size=2)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    right = "optimizer = slurm_ft.train.ReplicatedOptimizer"
    with pytest.raises(UsageError, match=right):
        ft.DistributedDataParallel(two, net)
    with pytest.raises(UsageError, match=r"2 ranks of this replica do not share gradients.*init_process_group"):
        local_sgd.LocalSGD(two, net, optimizer, 5)
    os.environ["WORLD_SIZE"] = "2"
    with pytest.raises(
        UsageError, match=r"2 ranks of this replica do not share gradients.*model = torch.nn.parallel.Distr"
    ):
        ReplicatedOptimizer(net, optimizer)
    os.environ["WORLD_SIZE"] = "1"
    with pytest.raises(UsageError, match="no Lighthouse"):
        ReplicatedOptimizer(net, optimizer)

    os.environ |= {"RANK": "0", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    torch.distributed.init_process_group("gloo", rank=0, world_size=1, store=torch.distributed.HashStore())
    sharded = torch.distributed.fsdp.fully_shard(net)
    with pytest.raises(UsageError, match=right):
        ft.DistributedDataParallel(SimpleNamespace(_group_world_size=1), sharded)
    torch.distributed.destroy_process_group()


def bundled() -> None:
    """Small tensors share a bucket up to the limit, and a large one gets its own."""
    import torch

    from slurm_ft.train.bucketing import buckets

    tensors = [torch.zeros(size, dtype=dtype) for dtype in (torch.float32, torch.bfloat16) for size in (2, 3, 40, 1, 0)]
    actual = [[tensor.numel() for tensor in bucket] for bucket in buckets(tensors, limit=40)]
    assert actual == [[2, 3], [40], [2, 3], [40], [1], [1]], actual
