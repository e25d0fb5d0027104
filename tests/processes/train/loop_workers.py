"""The rank programs of test_converted_loops.py. See replicas.py."""

import contextlib
import json
import os
import random
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
from torchdata.stateful_dataloader import StatefulDataLoader
from train_workers import send

from slurm_ft import train as api
from slurm_ft.errors import UsageError
from slurm_ft.train.replicas.optimizer import loop

STEPS = 4
GLOBAL_BATCH = 12
INPUTS = torch.randn(STEPS * GLOBAL_BATCH, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


def network():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(4, 6), torch.nn.Tanh(), torch.nn.Linear(6, 2)).double()


def wrapped(kind):
    net = network()
    if kind == "ddp":
        return torch.nn.parallel.DistributedDataParallel(net)
    if kind == "fsdp1":
        return FullyShardedDataParallel(net, device_id=torch.device("cpu"), use_orig_params=True)
    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
    fully_shard(net[0], mesh=mesh)
    return fully_shard(net, mesh=mesh)


def start(has_lighthouse=True):
    if not has_lighthouse:
        del os.environ["TORCHFT_LIGHTHOUSE"]
    dist.init_process_group("gloo")


def replicated(model, restores_data=True, **options):
    optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9)
    return api.ReplicatedOptimizer(model, optimizer, restores_data=restores_data, **options)


def assert_plain_weights(model, batches):
    net = network()
    optimizer = torch.optim.SGD(net.parameters(), 0.1, 0.9)
    for batch in batches:
        optimizer.zero_grad()
        net(batch).square().mean().backward()
        optimizer.step()
    for actual, expected in zip(model.parameters(), net.parameters(), strict=True):
        whole = actual.full_tensor() if hasattr(actual, "full_tensor") else actual
        torch.testing.assert_close(whole, expected, rtol=0, atol=1e-12)


@contextlib.contextmanager
def skipping_sync(model):
    if hasattr(model, "no_sync"):
        with model.no_sync():
            yield
    else:
        model.set_requires_gradient_sync(False)
        yield
        model.set_requires_gradient_sync(True)


def leftover_no_sync(kind, has_lighthouse):
    """In even steps the script never lets its wrapper average, and in odd ones only after the first micro-batch."""
    start(has_lighthouse)
    model = wrapped(kind)
    optimizer = replicated(model)
    loader = api.GlobalBatchLoader(INPUTS, 2, optimizer, GLOBAL_BATCH, shuffle=False)
    for step in optimizer.steps(STEPS):
        for number, x in enumerate(loader):
            with contextlib.nullcontext() if step % 2 and number == 0 else skipping_sync(model):
                model(x).square().mean().backward()
            means = optimizer.average_metrics(first=x[:, 0].mean())
        assert optimizer.step()
        mean = torch.tensor(means["first"], dtype=torch.float64)
        dist.all_reduce(mean)
        torch.testing.assert_close(mean / 2, INPUTS.split(GLOBAL_BATCH)[step][:, 0].mean())
    assert_plain_weights(model, INPUTS.split(GLOBAL_BATCH))
    send("trained")


def probe_in_one_rank():
    """DDP marks a pass without gradients like one under no_sync."""
    start()
    model = wrapped("ddp")
    optimizer = replicated(model)
    compiled = torch.compile(model, backend="eager")
    for step in optimizer.steps(STEPS):
        optimizer.zero_grad()
        with skipping_sync(model) if step % 2 else contextlib.nullcontext():
            compiled(INPUTS.chunk(2)[dist.get_rank()]).square().mean().backward()
        if dist.get_rank() == 0:
            with torch.no_grad():
                model(INPUTS)
        optimizer.step()
    assert_plain_weights(model, [INPUTS] * STEPS)
    send("trained")


def in_shared_run(loads):
    """The evaluation's loader and an unused second one do not concern the global batch."""
    os.environ |= {"SLURM_FT_JOBS": "3", "SLURM_FT_CONSTANT_BATCH": "1"}
    start()
    evaluation = torch.utils.data.DataLoader(INPUTS, 4)
    model = network()
    optimizer = replicated(model)
    loader = api.GlobalBatchLoader(INPUTS, 4, optimizer, shuffle=False)
    api.GlobalBatchLoader(INPUTS, 2, optimizer)
    while (step := optimizer.current_step()) < STEPS:
        with torch.no_grad():
            model(next(iter(evaluation)))
        for batch in loader if step < loads else [INPUTS * (1 + api.global_rank())]:
            model(batch).square().mean().backward()
        optimizer.step()
    if loads == STEPS:
        assert_plain_weights(model, INPUTS.chunk(STEPS))
    send("trained")


def uneven_shares():
    """Replica 0 computes two of the three micro-batches."""
    start()
    model = network()
    optimizer = replicated(model)
    loader = api.GlobalBatchLoader(INPUTS, 4, optimizer, global_batch_size=GLOBAL_BATCH)
    while optimizer.current_step() < STEPS:
        optimizer.manager._timer.next()  # as after each vote of a rank with hooks
        is_timed = []
        for batch in loader:
            is_timed.append(optimizer.manager._timer._start is not None)
            model(batch).square().mean().backward()
        optimizer.step()
    assert is_timed == [[False, True], [True]][optimizer.sync.member[0]]
    send("trained")


def spawned_ranks():
    """torch.multiprocessing.spawn sets none of torchrun's variables."""
    start(has_lighthouse=False)
    del os.environ["RANK"], os.environ["WORLD_SIZE"]
    optimizer = replicated(wrapped("ddp"))
    next(optimizer.steps(1, seed=0))
    own = [random.random(), api.StepSampler(INPUTS, 2, optimizer).batch(0)]
    own.append(next(iter(api.GlobalBatchLoader(range(9), 2, optimizer))).tolist())
    both = [None] * 2
    dist.all_gather_object(both, own)
    assert all(first != second for first, second in zip(*both, strict=True))
    send("trained")


def fsdp1_no_sync():
    start()
    model = wrapped("fsdp1")
    loader = api.GlobalBatchLoader(INPUTS, 2, replicated(model), GLOBAL_BATCH)
    bound_earlier = model.no_sync
    with pytest.raises(UsageError, match="no_sync"):
        for x in loader:
            with bound_earlier():
                model(x)
    with pytest.raises(UsageError, match="no_sync"):
        for _ in loader:
            model.no_sync()
    send("trained")


def seeded(folder, has_lighthouse, total):
    """Draws its own batches, and writes them down. It resumes from the final model of a shorter training."""
    start(has_lighthouse)
    model = wrapped("ddp")
    optimizer = replicated(model, restores_data=False)
    if (folder / "final").exists():
        optimizer.load(folder / "final")
    drawn = {}
    for step in optimizer.steps(total, folder=folder, seed=3):
        indices = [*torch.randint(len(INPUTS), (3,)).tolist(), random.randrange(len(INPUTS))]
        optimizer.zero_grad()
        model(INPUTS[indices]).square().mean().backward()
        if optimizer.step():
            drawn[step] = indices
    with (folder / f"drawn-{api.global_rank()}-of-{api.global_world_size()}").open("a") as file:
        file.writelines(json.dumps(indices) + "\n" for indices in drawn.values())
    send("trained")


def judge_seeded(folder):
    net = network()
    torch.distributed.checkpoint.load({"model": net.state_dict()}, checkpoint_id=folder / "final")
    ranks = [map(json.loads, file.read_text().splitlines()) for file in folder.glob("drawn-*")]
    assert_plain_weights(net, [INPUTS[first + second] for first, second in zip(*ranks, strict=True)])


def seeds_by_mesh():
    """Four ranks."""
    start(has_lighthouse=False)
    mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "tensor"))
    net = parallelize_module(network(), mesh["tensor"], {"0": ColwiseParallel()})
    with pytest.raises(UsageError, match="rank=global_rank"):
        replicated(net).steps(1, seed=0)
    assert replicated(net).steps(1, seed=0, rank=api.global_rank(mesh["data"].get_group()))
    next(replicated(fully_shard(net, mesh=mesh["data"])).steps(1, seed=0))
    draws = [None] * 4
    dist.all_gather_object(draws, random.random())
    assert draws[0] == draws[1] != draws[2] == draws[3]
    send("trained")


def step_once(model, optimizer, x=INPUTS):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    return optimizer.step()


def list_checkpoint(step, path):
    """Does what the controller would."""
    entry = {"step": step, "path": str(path), "t": 0.0}
    Path(os.environ["SLURM_FT_RUN"], "saved.json").write_text(json.dumps({**entry, "saves": [entry]}))
    loop._trained_runs.clear()


def saves_between_iterations(folder):
    """The script's own `report` must not save before the scheduler has stepped."""
    os.environ["SLURM_FT_SAVES"] = json.dumps({"every": "2"})
    start(has_lighthouse=False)

    def train():
        model = network()
        optimizer = replicated(model)
        optimizer.extra["schedule"] = schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        batches = api.StreamLoader(StatefulDataLoader(INPUTS, 4), optimizer)
        if (folder / "final").exists():
            next(batches)  # to look at its shape
        steps = []
        for step in optimizer.steps(STEPS, folder=folder):
            step_once(model, optimizer, next(batches))
            api.report(step=step + 1)
            schedule.step()
            steps.append(step)
        optimizer._checkpoints._background.join()
        return steps, model.state_dict()

    steps, expected = train()
    assert steps == [0, 1, 2, 3]
    with pytest.raises(UsageError, match="checkpoint of the previous one"):
        train()
    list_checkpoint(2, folder / "step-2")
    steps, actual = train()
    assert steps == [2, 3]
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)
    send("trained")


def early_stop(folder):
    start(has_lighthouse=False)

    def train(total):
        model = network()
        optimizer = replicated(model)
        api.on_save(lambda step: None)
        api.last_save()  # only to look
        steps = []
        for step in optimizer.steps(total, folder=folder):
            step_once(model, optimizer)
            steps.append(step)
            if step == 1:
                optimizer.save(final=True)
                break
        return steps

    assert train(4) == [0, 1]
    list_checkpoint(2, folder / "final")
    assert train(4) == []
    list_checkpoint(2, folder / "final")
    assert train(5) == [2, 3, 4]
    send("trained")


def default_batch_size_after_resume(folder):
    start(has_lighthouse=False)

    def train(batch_size):
        model = network()
        optimizer = replicated(model)
        loader = api.GlobalBatchLoader(INPUTS, batch_size, optimizer)
        for _ in optimizer.steps(8 // loader.global_batch_size, folder=folder):
            for x in loader:
                model(x).sum().backward()
            optimizer.step()

    train(4)
    list_checkpoint(2, folder / "final")
    with pytest.raises(UsageError, match="pass global_batch_size=4"):
        train(2)
    send("trained")


def saves_in_rank_0(folder):
    os.environ["SLURM_FT_SAVES"] = json.dumps({"every": "2"})
    start(has_lighthouse=False)
    model = wrapped("ddp")
    optimizer = replicated(model)
    if dist.get_rank() == 0:
        api.on_save(lambda step: None)
    for _ in optimizer.steps(STEPS, folder=folder):
        step_once(model, optimizer)
    assert [path.name for path in folder.iterdir()] == ["final"]
    send("trained")


def own_saves(folder, how):
    os.environ["SLURM_FT_SAVES"] = json.dumps({"every": "2"})
    start(has_lighthouse=False)
    model = network()
    optimizer = replicated(model)
    saves = []
    if how == "before":
        api.on_save(saves.append)
    for step in optimizer.steps(STEPS, folder=folder):
        step_once(model, optimizer)
        if how == "within" and step == 0:
            api.on_save(saves.append)
        if how == "polling" and api.save_requested():
            saves.append(step + 1)
            api.saved(step + 1)
    assert saves and [path.name for path in folder.iterdir()] == ["final"]
    send("trained")


def misuse(folder):
    start(has_lighthouse=False)
    model = network()
    optimizer = replicated(model)
    with pytest.raises(UsageError, match="whole number"):
        optimizer.steps(2.5)
    with pytest.raises(UsageError, match="accumulate gradients in an inner loop"):
        list(optimizer.steps(3))
    with pytest.raises(UsageError, match="called twice"):
        optimizer.steps(3)
    with pytest.raises(UsageError, match="pass one number"):
        optimizer.average_metrics(loss=torch.ones(2))
    optimizer.average_gradients()
    with pytest.raises(UsageError, match="next to backward"):
        optimizer.average_metrics(loss=1.0)
    (folder / "own.bin").touch()
    list_checkpoint(5, folder / "own.bin")
    with pytest.raises(UsageError, match="would start over"):
        replicated(model).steps(9)
    send("trained")


def bad_batch():
    """The first batch of step 1 is not finite."""
    start()
    model = network()
    optimizer = replicated(model)
    tries = []
    for step in optimizer.steps(2, seed=0):
        tries.append((step, random.random()))
        step_once(model, optimizer, INPUTS * torch.nan if len(tries) > 1 and tries[-1] == tries[1] else INPUTS)
    assert [step for step, _ in tries] == [0, 1, 1]
    send("trained")


def resumed(folder, data):
    start()
    model = network()
    # An earlier release has accepted each of these loops.
    optimizer = replicated(model, restores_data=data == "declared" or not folder.exists())
    stream = api.StreamLoader(StatefulDataLoader(INPUTS, 4), optimizer) if data == "stream" else None
    if folder.exists():
        optimizer.load(folder)
    batches = iter(torch.utils.data.DataLoader(INPUTS, 4)) if data == "seeded loader" else stream
    for _ in optimizer.steps(optimizer.current_step() + 2, seed=0 if "seeded" in data else None):
        if data in ("seeded", "seeded loader"):
            random.random()
        step_once(model, optimizer, INPUTS if batches is None else next(batches))
    optimizer.save(folder)
    send("trained")
