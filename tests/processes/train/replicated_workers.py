"""The rank programs of test_replicated.py. See replicas.py."""

from __future__ import annotations

import hashlib
import os
import signal
from typing import Any

from train_workers import send

RANKS = 2
REPLICAS = 2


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
    replica = int(os.environ["REPLICA_GROUP_ID"])
    rank = dist.get_rank()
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

    net = torch.nn.Linear(8, 1)
    scaler = torch.amp.GradScaler("cpu")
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

    net = torch.nn.Linear(2, 2)
    two = SimpleNamespace(_group_world_size=2)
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
    os.environ |= {"WORLD_SIZE": "1", "NUM_REPLICA_GROUPS": "2"}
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

    from slurm_ft.train.replicas.collectives import buckets

    tensors = [torch.zeros(size, dtype=dtype) for dtype in (torch.float32, torch.bfloat16) for size in (2, 3, 40, 1, 0)]
    actual = [[tensors[index].numel() for index in bucket] for bucket in buckets(tensors, limit=40)]
    assert actual == [[2, 3], [40], [2, 3], [40], [1], [1]], actual


def linear(lr: float = 0.1) -> tuple[Any, Any]:
    import torch

    from slurm_ft.train import ReplicatedOptimizer

    torch.distributed.init_process_group("gloo")
    net = torch.nn.Linear(1, 1)
    return net, ReplicatedOptimizer(net, torch.optim.AdamW(net.parameters(), lr=lr))


def own_learning_rate() -> None:
    net, optimizer = linear(lr=1 + int(os.environ["REPLICA_GROUP_ID"]))
    net.weight.sum().backward()
    optimizer.step()


def unused_nan() -> None:
    import torch

    net, optimizer = linear()
    torch.nn.init.ones_(net.weight)
    torch.nn.init.constant_(net.bias, float("nan"))
    net.weight.sum().backward()
    assert optimizer.step()
    assert net.weight.item() < 1


def adapters(seed: int, dies_at: int = 0) -> None:
    """Trains small adapters between 1 MB of frozen weights, with FSDP."""
    import torch
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    from slurm_ft.train import ReplicatedOptimizer

    torch.distributed.init_process_group("gloo")
    torch.manual_seed(seed)
    net = torch.nn.Sequential()
    for _ in range(4):
        net.extend([torch.nn.Linear(256, 256).requires_grad_(False), torch.nn.LayerNorm(256)])
    fully_shard(net, mesh=init_device_mesh("cpu", (RANKS,)))
    optimizer = ReplicatedOptimizer(net, torch.optim.SGD(net.parameters(), lr=0.1))
    if dies_at:
        die_in_reduction(optimizer.manager, dies_at)
    while optimizer.current_step() < 6:
        optimizer.zero_grad()
        net(torch.ones(256)).square().mean().backward()
        optimizer.step()
    send("trained", digest=digest(weights(net)), apart=0.0, heals=optimizer.manager.heals)
    torch.distributed.destroy_process_group()


def foreign_types(dies_at: int = 0) -> None:
    """Trains with a learning rate from NumPy, and with a state that `weights_only` refuses."""
    import collections

    import numpy

    class Window:
        def __init__(self):
            self.steps = collections.deque(maxlen=20)

        def state_dict(self):
            return {"steps": self.steps}

        def load_state_dict(self, state):
            self.steps = state["steps"]

    net, optimizer = linear()
    window = optimizer.extra["window"] = Window()
    rates = numpy.linspace(0.1, 0.01, 12)
    if dies_at:
        die_in_reduction(optimizer.manager, dies_at)
    while (step := optimizer.current_step()) < 12:
        optimizer.manager._min_replica_size = REPLICAS if step >= 8 else 1
        optimizer.param_groups[0]["lr"] = rates[step]
        if step not in window.steps:
            window.steps.append(step)
        optimizer.zero_grad()
        net.weight.sum().backward()
        optimizer.step()
    assert list(window.steps) == list(range(12))
    send("trained", digest=digest(weights(net)), apart=0.0, heals=optimizer.manager.heals)


def misuse(folder: Any) -> None:
    import pytest
    import torch
    from torchdata.stateful_dataloader import StatefulDataLoader

    from slurm_ft.errors import UsageError
    from slurm_ft.train import GlobalBatchLoader, ReplicatedOptimizer, StreamLoader

    net, optimizer = linear()
    os.environ["NUM_REPLICA_GROUPS"] = "2"
    second = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))])
    data = range(8)

    def step_with(part: Any) -> None:
        optimizer.extra = {"part": part}
        optimizer.step()

    for hint, mistake in [
        ("one wrapper", lambda: ReplicatedOptimizer(net, second)),
        ("one wrapper", lambda: ReplicatedOptimizer(net, second, manager=optimizer.manager)),
        ("one wrapper", lambda: step_with(second)),
        ("StreamLoader", lambda: step_with(StatefulDataLoader(data))),
        ("StreamLoader", lambda: GlobalBatchLoader(iter(data), 2, optimizer)),
        ("StatefulDataLoader", lambda: StreamLoader(data, optimizer)),
        ("multiple of 2", lambda: GlobalBatchLoader(data, 2, optimizer, 3)),
        ("positive", lambda: GlobalBatchLoader(data, 0, optimizer)),
        ("remove sampler", lambda: GlobalBatchLoader(data, 2, optimizer, sampler=data)),
        ("after that loop", lambda: [optimizer.step() for _ in GlobalBatchLoader(data, 2, optimizer)]),
        ("after that loop", lambda: [optimizer.zero_grad() for _ in GlobalBatchLoader(data, 2, optimizer)]),
    ]:
        with pytest.raises(UsageError, match=hint):
            mistake()
    send("trained")


def second_iterator(folder: Any) -> None:
    """A look at the loader within its loop clears the gradients, so the step must compute them again."""
    import torch

    from slurm_ft.train import GlobalBatchLoader

    net, optimizer = linear()
    loader = GlobalBatchLoader(torch.tensor([[1.0], [2.0], [4.0], [8.0]]), 1, optimizer, 4, shuffle=False)
    for count, x in enumerate(loader):
        if count == 2:
            next(iter(loader))
        net(x).sum().backward()
    assert net.weight.grad.item() == 15 / 4
    assert optimizer.step()
    send("trained")


def bad_data(folder: Any) -> None:
    """A batch that is always non-finite costs one update. Nothing but such batches is an error."""
    import pytest
    import torch

    from slurm_ft.train import GlobalBatchLoader

    net, optimizer = linear()
    data = torch.tensor([[1.0], [torch.nan], [2.0]])
    loader = GlobalBatchLoader(data, 1, optimizer, shuffle=False)

    def step() -> list[int]:
        for x in loader:
            net(x).sum().backward()
        assert optimizer.step()
        return loader.trained

    assert [step() for _ in range(3)] == [[0], [], [2]]
    assert optimizer.state[net.weight]["step"] == 2
    data.fill_(torch.nan)
    with pytest.raises(FloatingPointError):
        for _ in range(10):
            step()
    assert net.weight.isfinite().all()
    send("trained")


def incomplete_checkpoints(folder: Any) -> None:
    import pytest
    import torch.distributed.checkpoint as dcp

    net, optimizer = linear()
    dcp.save({"model": net.state_dict(), "torchft": optimizer.manager.state_dict()}, checkpoint_id=folder / "weights")
    with pytest.warns(UserWarning, match="has no optimizer state"):
        optimizer.load(folder / "weights")
    assert not optimizer.state
    with pytest.warns(UserWarning, match="has no step"):
        optimizer.load_state_dict(optimizer.optim.state_dict())
    net.weight.sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    optimizer.save(folder / "partial")
    optimizer.state.clear()
    optimizer.load(folder / "partial")
    assert optimizer.state[net.weight]["step"] == 1 and net.bias not in optimizer.state
    send("trained")


def sampler_positions(folder: Any) -> None:
    """Neither a batch that the script fetches ahead nor an evaluation moves the position."""
    from slurm_ft.train import StepSampler

    net, optimizer = linear()
    sampler = StepSampler(range(100), 2, optimizer)
    batches = iter(sampler)
    evaluation = iter(StepSampler(range(50), 2, optimizer))
    next(batches)
    for _ in range(3):
        next(batches), next(batches), next(evaluation)
        net.weight.sum().backward()
        optimizer.step()
    assert next(iter(sampler)) == sampler.batch(6)
    send("trained")


def overlap(kind: str) -> None:
    import torch
    import torch.distributed as dist

    from slurm_ft.train import ReplicatedOptimizer
    from slurm_ft.train.replicas.optimizer import early_reduction

    early_reduction.CPU_QUORUM_PATIENCE = 600
    dist.init_process_group("gloo")
    net = torch.nn.Sequential(*(torch.nn.Linear(512, 512, bias=False) for _ in range(3)))
    if kind == "ddp":
        net = torch.nn.parallel.DistributedDataParallel(net, bucket_cap_mb=1)
    else:
        for module in (*net, net):
            torch.distributed.fsdp.fully_shard(module, mesh=dist.init_device_mesh("cpu", (RANKS,)))
    optimizer = ReplicatedOptimizer(net, torch.optim.SGD(net.parameters()))
    sent = []
    allreduce = optimizer.manager.allreduce
    optimizer.manager.allreduce = lambda tensor, **kwargs: (sent.append(tensor.numel()), allreduce(tensor, **kwargs))[1]
    for _ in range(3):
        sent.clear()
        optimizer.zero_grad()
        for _ in range(2):
            net(torch.ones(1, 512)).sum().backward()
        early = list(sent)
        assert optimizer.step()
    assert early == [512 * 512 // RANKS] * 3 and sum(sent) - sum(early) < 100, (early, sent)
    send("trained")
    dist.barrier()
