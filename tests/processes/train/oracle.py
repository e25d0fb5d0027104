"""Training recipes that run both in plain PyTorch and under slurm-ft, for test_same_model.py.

The model has a parameter with one element per example. Its averaged gradient shows which examples a step has trained,
including those of a replica that died before it could tell.
"""

from __future__ import annotations

import copy
import json
import os
import random
import signal
import time
from dataclasses import dataclass
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader
from train_workers import send

from slurm_ft import train as api
from slurm_ft.train.replicas.healing.catch_up import joiner
from slurm_ft.train.replicas.optimizer import gradients
from slurm_ft.train.state.rng import seed_all

BATCH = 2
MICRO_BATCHES = 6
WIDTH = 8
UNFREEZE_AT = 2
OVERFLOW_AT = (1, 5)


@dataclass(frozen=True)
class Recipe:
    loader: str  # global, sampler or stream
    features: str
    steps: int
    ranks: int = 1

    def __contains__(self, feature):
        return feature in self.features.split()

    @property
    def examples(self):
        return 100 if self.loader == "global" else 1200


@dataclass(frozen=True)
class Fault:
    """Kills a replica at a point of a step, or spoils its gradient. It is back two steps later, if it `returns`."""

    replica: int
    step: int
    point: str
    returns: bool = True

    def file(self, event):
        return Path(os.environ["SLURM_FT_RUN"], f"{event}-{self.replica}-{self.step}-{self.point}")


class Examples:
    def __init__(self, recipe):
        self.recipe = recipe
        self.tokens = torch.randint(11, (recipe.examples, 5), generator=torch.Generator().manual_seed(1))

    def __len__(self):
        return len(self.tokens)

    def __getitem__(self, index):
        return index, self.tokens[index].roll(random.randrange(5) if "dropout" in self.recipe else 0)


class Shard(IterableDataset):
    def __init__(self, data, first, stride):
        self.data = data
        self.next = first
        self.stride = stride

    def __iter__(self):
        while True:
            self.next += self.stride
            yield self.data[self.next - self.stride]

    def state_dict(self):
        return {"next": self.next}

    def load_state_dict(self, state):
        self.next = state["next"]


class Transformer(nn.Module):
    def __init__(self, recipe):
        super().__init__()
        self.seen = nn.Parameter(torch.zeros(recipe.examples))
        self.embed = nn.Embedding(11, WIDTH)
        self.block = nn.TransformerEncoderLayer(WIDTH, 2, 9, 0.2 * ("dropout" in recipe), batch_first=True)
        self.norm = nn.BatchNorm1d(4) if "buffers" in recipe else nn.Identity()
        self.head = nn.Linear(WIDTH, 11).requires_grad_("lora" not in recipe)
        self.adapter = nn.Sequential(nn.Linear(WIDTH, 2), nn.Linear(2, 11))
        self.embed.requires_grad_("unfreeze" not in recipe)

    def forward(self, indices, tokens):
        x = self.norm(self.block(self.embed(tokens[:, :-1])))
        loss = nn.functional.cross_entropy((self.head(x) + self.adapter(x)).flatten(0, 1), tokens[:, 1:].flatten())
        return loss + self.seen[indices].mean()


class History(list):
    def state_dict(self):
        return {"steps": json.dumps(self)}

    def load_state_dict(self, state):
        self[:] = json.loads(state["steps"])


def whole(tensor):
    return (tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor).detach()


class Training:
    """Everything that the plain and the replicated loop share."""

    def __init__(self, recipe, replicated, seed=0):
        torch.manual_seed(seed)
        self.recipe = recipe
        self.data = Examples(recipe)
        self.history = History()
        self.half = torch.float16 if "fp16" in recipe else torch.bfloat16 if "bf16" in recipe else None
        self.model = self.net = net = Transformer(recipe).to(torch.float32 if self.half else torch.float64)
        self.ema = copy.deepcopy(net.adapter)
        if replicated and "fsdp" in recipe:
            mesh = dist.init_device_mesh("cpu", (recipe.ranks,))
            for module in (net.block, net, self.ema):
                fully_shard(module, mesh=mesh)
        elif replicated and recipe.ranks > 1:
            self.model = nn.parallel.DistributedDataParallel(net, bucket_cap_mb=0.002)
        if replicated and "compile" in recipe:
            net.adapter.compile(backend="aot_eager")
        matrices = [p for p in net.block.parameters() if p.ndim == 2 and "muon" in recipe]
        others = [p for p in net.parameters() if p not in set(matrices)]
        self.optimizers = [torch.optim.AdamW(others, eps=0.1 if self.half else 1e-4, fused="fused" in recipe)]
        self.optimizers += [torch.optim.Muon(matrices)] if matrices else []
        self.stepped = [api.ReplicatedOptimizer(self.model, self.optimizers)] if replicated else self.optimizers
        self.schedules = [
            torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.02, total_steps=recipe.steps, cycle_momentum=False)
            for optimizer in self.stepped
        ]
        self.scaler = torch.amp.GradScaler("cpu", 256.0, growth_interval=3, enabled="scaler" in recipe)

    def begin(self, step):
        if step >= UNFREEZE_AT:
            self.net.embed.requires_grad_(True)

    def loss(self, batch, step):
        with torch.autocast("cpu", self.half, enabled=bool(self.half)):
            loss = self.model(*batch) * (1 + step / 10)
        if "scaler" in self.recipe and step in OVERFLOW_AT and (batch[0] % 3 == 0).any():
            loss = loss + self.net.adapter[0].bias.sum() * torch.inf
        return self.scaler.scale(loss)

    def update(self, step):
        """Never checks whether the step has committed, and uses a step number from before the forward pass."""
        for optimizer in self.stepped:
            self.scaler.unscale_(optimizer)
        if examples := whole(self.net.seen.grad).nonzero().flatten().tolist():
            self.history.append([examples, self.optimizers[0].param_groups[0]["lr"]])
        nn.utils.clip_grad_norm_(self.net.parameters(), 0.8)
        for optimizer, schedule in zip(self.stepped, self.schedules, strict=True):
            self.scaler.step(optimizer)
            schedule.step()
        self.scaler.update()
        with torch.no_grad():
            for average, parameter in zip(self.ema.parameters(), self.net.adapter.parameters(), strict=True):
                average.lerp_(parameter, 1 / (2 + step) if "ema-warm-up" in self.recipe else 0.1)

    def result(self):
        tensors = self.net.state_dict() | self.ema.state_dict(prefix="ema.")
        for optimizer in self.optimizers:
            for name, parameter in self.net.named_parameters():
                tensors |= {f"{name}.{key}": value for key, value in optimizer.state.get(parameter, {}).items()}
        tensors = {name: whole(value) for name, value in tensors.items()}
        return {"tensors": tensors, "history": list(self.history), "scaler": self.scaler.state_dict()}


def plain(recipe, history):
    """Trains in one process. Only a loader without a constant global batch takes its examples from `history`."""
    training = Training(recipe, replicated=False)
    net = training.net
    size = BATCH * MICRO_BATCHES
    epochs = [torch.randperm(recipe.examples, generator=torch.Generator().manual_seed(epoch)) for epoch in range(9)]
    for step in range(recipe.steps):
        training.begin(step)
        examples = torch.cat(epochs)[step * size :][:size] if recipe.loader == "global" else history[step][0]
        batches = torch.as_tensor(examples).split(BATCH)
        before = [buffer.clone() for buffer in net.buffers()]
        net.zero_grad()
        for number, indices in reversed(list(enumerate(batches))):  # as in DDP, the first one's buffers remain
            for buffer, value in zip(net.buffers(), before, strict=True):
                buffer.copy_(value)
            seed_all(0, "load", step * size + number * BATCH)
            batch = torch.utils.data.default_collate([training.data[index] for index in indices.tolist()])
            seed_all(0, "compute", step * size + number * BATCH)
            training.loss(batch, step).backward()
        for parameter in net.parameters():
            if parameter.grad is not None:
                parameter.grad /= len(batches)
        training.update(step)
    return training.result()


def compare(recipe, files):
    first, *others = (torch.load(file) for file in files)
    for other in others:
        torch.testing.assert_close(other, first, rtol=0, atol=0)
    expected = plain(recipe, first["history"])
    assert first["history"] == expected["history"], (first["history"], expected["history"])
    assert first["scaler"] == expected["scaler"], (first["scaler"], expected["scaler"])
    tolerance = 2e-3 if "fp16" in recipe or "bf16" in recipe else 1e-9
    torch.testing.assert_close(first["tensors"], expected["tensors"], rtol=0, atol=tolerance)
    trained = [example for examples, _ in first["history"] for example in examples]
    assert recipe.loader == "global" or len(set(trained)) == len(trained), first["history"]
    for rank in range(stride := 3 * recipe.ranks) if recipe.loader == "stream" else ():
        own = [example for example in trained if example % stride == rank]
        assert own == list(range(rank, stride * len(own), stride)), own


def wait_for(file):
    while not file.exists():
        time.sleep(0.02)


class Faults:
    """Injects faults into this rank, and holds the survivors so that they do not finish before a victim returns."""

    def __init__(self, faults, training):
        self.faults = faults
        self.manager = training.stepped[0].manager
        self.own = [fault for fault in faults if fault.replica == int(os.environ["REPLICA_GROUP_ID"])]
        self.step = -1
        training.net.block.register_forward_hook(self.in_forward)
        for name, point in (("start_quorum", "quorum"), ("allreduce", "reduce"), ("should_commit", "committed")):
            self.wrap(name, point)
        self.wrap("before_prefetch", "prefetch")

    def in_forward(self, module, inputs, output):
        self.at("forward")
        output.register_hook(lambda gradient: self.at("backward") or (gradient * torch.nan if self.at("nan") else None))

    def wrap(self, name, point):
        original = getattr(self.manager, name)

        def wrapped(*args, **kwargs):
            self.at(f"before-{point}")
            result = original(*args, **kwargs)
            for fault in self.own if point in ("quorum", "prefetch") else ():
                if fault.file("done").exists():
                    fault.file(point).touch()
            self.at(point)
            return result

        setattr(self.manager, name, wrapped)

    def at(self, point):
        for fault in self.own if dist.get_rank() == dist.get_world_size() - 1 else ():
            if fault.point == point and self.step >= fault.step and not fault.file("done").exists():
                fault.file("done").touch()
                if point == "nan":
                    return True
                send("dying", returns=fault.returns)
                os.kill(os.getpid(), signal.SIGKILL)
        return None

    def begin(self, step):
        self.step = step
        for fault in self.faults:
            if fault not in self.own and fault.returns and step >= fault.step + 2 and fault.file("done").exists():
                fault.file("missed").touch()
                if not self.manager.joining:
                    prefetching = not joiner.MIN_OVERLAP and step < fault.step + 4  # that needs peers that train
                    wait_for(fault.file("prefetch" if prefetching else "quorum"))
                    time.sleep(0.3 * prefetching)
        self.at("start")


def replicated(recipe, faults, until, folder):
    """Trains up to step `until`, from the checkpoint in `folder` if there is one. Then writes one, or the result."""
    os.environ["SLURM_FT_MAJORITY"] = "1"
    joiner.MIN_OVERLAP = 0 if "prefetch" in recipe else torch.inf  # not by how busy this machine is
    gradients.MIN_BUCKET_BYTES = 2000
    dist.init_process_group("gloo")
    replica = int(os.environ["REPLICA_GROUP_ID"])
    replicas = int(os.environ["NUM_REPLICA_GROUPS"])
    for fault in faults:
        if fault.replica == replica and fault.file("done").exists():
            wait_for(fault.file("missed"))
    training = Training(recipe, replicated=True, seed=replica if "seeds" in recipe else 0)
    [optimizer] = training.stepped
    optimizer.extra |= {"schedule": training.schedules[0], "ema": training.ema, "history": training.history}
    checkpoint = folder / "checkpoint"
    own = {"model": training.net, "optimizer": optimizer, **optimizer.extra}
    if checkpoint.is_dir():
        optimizer.load(checkpoint)
    elif checkpoint.exists():
        for name, state in torch.load(checkpoint).items():
            own[name].load_state_dict(state)
    micro_batches = make_loader(training, replica * recipe.ranks + dist.get_rank(), replicas * recipe.ranks)
    injector = Faults(faults, training)
    Fault(replica, 0, "").file("started").touch()
    for other in range(replicas):
        wait_for(Fault(other, 0, "").file("started"))
    send("first_pass", step=optimizer.current_step(), schedule=training.schedules[0].last_epoch)

    while (step := optimizer.current_step()) < until:
        injector.begin(step)
        training.begin(step)
        optimizer.zero_grad()
        for batch in micro_batches():
            loss = training.loss(batch, step)
            (loss if recipe.loader == "global" or "edit" in recipe else loss / 2).backward()
        for parameter in training.net.parameters() if "edit" in recipe else ():
            if parameter.grad is not None:
                parameter.grad.data /= 2
        if "scaler" not in recipe:
            optimizer.average_gradients()
        training.update(step)
        injector.at("updated")

    if until == recipe.steps:
        torch.save(training.result(), folder / f"result-{replica}-{dist.get_rank()}")
    elif "own-checkpoint" not in recipe:
        optimizer.save(checkpoint)
    elif replica == dist.get_rank() == 0:
        torch.save({name: part.state_dict() for name, part in own.items()}, checkpoint)
    dist.barrier()


def make_loader(training, rank, ranks):
    """Returns a function that gives the micro-batches of one step."""
    recipe = training.recipe
    data = training.data
    [optimizer] = training.stepped
    options = {"num_workers": 1, "multiprocessing_context": "fork"} if "workers" in recipe else {}
    torch.multiprocessing.current_process()._config["daemon"] = False  # or it could not have workers
    if recipe.loader == "global":
        return api.GlobalBatchLoader(data, BATCH, optimizer, BATCH * MICRO_BATCHES, **options).__iter__
    if recipe.loader == "sampler":
        batches = iter(DataLoader(data, batch_sampler=api.StepSampler(data, BATCH, optimizer), **options))
    else:
        batches = api.StreamLoader(StatefulDataLoader(Shard(data, rank, ranks), BATCH, **options), optimizer)
    return lambda: (next(batches) for _ in range(2))
