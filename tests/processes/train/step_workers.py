"""Ranks with scripted faults, for test_titan_per_step.py and test_nonfinite.py."""

import os
import signal
from pathlib import Path

import titan_workers
import train_workers
from train_workers import send

from tests.support.waiting import STARTUP, wait_until

NAN = float("nan")


def titan(faults, *arguments):
    """One layer with dropout, and batches with unequal numbers of masked labels. `faults` maps steps to `kill`, `nan`
    (every pass of the last rank), `weights`, or a factor for one gradient.

    A key (shard, index) is a batch that gives NaN.
    """
    import torch

    from slurm_ft.train.patches.titan import upstream
    from slurm_ft.train.state.shards import local_shard
    from slurm_ft.train.titan import data, trainer

    one_pass = upstream.Engine.forward_backward
    train = trainer.Trainer.train
    read = data.CommittedLoader._read
    config = titan_workers.llama
    seen = []

    def small():
        result = config()
        model = upstream.model_config(result)
        model.layers = model.layers[:1]
        return result

    def masked(loader, shard, index):
        batch = read(loader, shard, index)
        count = (3 * shard + index) % 7
        if titan_workers.HAS_ENGINE:
            batch.labels[:count] = -100
            batch.loss_token_counts.fill_((batch.labels != -100).sum())
        else:
            batch[1][:, :count] = -100
        seen[:] = shard, index
        return batch

    def faulty_pass(engine, **batch):
        self = engine.trainer
        if faults.get(self.step) == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        if faults.get(self.step) == "weights":
            local_shard(next(self.engine.model_parts[0].parameters())).fill_(NAN)
        result = one_pass(engine, **batch)
        send("pass", step=self.step, batch=list(seen), warm_up=self.manager.warming_up)
        return result

    def train_with_dropout(self):
        def hook(module, inputs):
            module.calls += 1
            bad = faults.get(self.step) == "nan" and self.info.rank == self.info.ranks - 1
            return torch.nn.functional.dropout(inputs[0], 0.2) * (NAN if bad or tuple(seen) in faults else 1)

        def scale_gradient(module, inputs, output):
            if isinstance(factor := faults.get(self.step), float):
                output.register_hook(lambda gradient: gradient * factor)

        module = self.engine.model_parts[0].layers["0"].feed_forward
        module.register_forward_pre_hook(hook)
        self.engine.model_parts[0].tok_embeddings.register_forward_hook(scale_gradient)
        train(self)

    def build_with_buffer(self, config):
        build(self, config)
        feed_forward = self.engine.model_parts[0].layers["0"].feed_forward
        feed_forward.register_buffer("calls", torch.zeros(1), persistent="buffer" in faults)

    build = trainer.Trainer._build
    trainer.Trainer._build = build_with_buffer
    upstream.Engine.forward_backward = faulty_pass
    trainer.Trainer.train = train_with_dropout
    data.CommittedLoader._read = masked
    titan_workers.llama = small
    titan_workers.titan(None, "llama", *arguments)


def titan_with_traffic(*arguments):
    """Reports the size of each average across replicas, and whether a backward pass has started it."""
    import torch

    from slurm_ft.train import ft

    allreduce = ft.Manager.allreduce

    def counted(manager, tensor, **options):
        if not options:
            in_pass = torch._C._current_graph_task_id() >= 0
            send("averaged", sync_step=manager.current_step(), size=tensor.numel(), in_pass=in_pass)
        return allreduce(manager, tensor, **options)

    ft.Manager.allreduce = counted
    titan({}, *arguments)


def titan_with_an_optional_layer(skipped_passes, overlaps, *arguments):
    """Leaves out the only layer in these pairs of a step and a pass, as a model may for data without images."""
    from slurm_ft.train.titan.trainer import Trainer

    train = Trainer.train

    def train_with_skips(trainer):
        [model] = trainer.engine.model_parts
        layer = model.layers["0"]
        forward = layer.forward
        passes = []

        def optional(hidden, *args, **kwargs):
            passes.append((trainer.step, len(passes) % 2))
            return hidden.clone() if passes[-1] in skipped_passes else forward(hidden, *args, **kwargs)

        layer.forward = optional
        train(trainer)

    Trainer.train = train_with_skips
    if not overlaps:
        Trainer.overlappable_units = lambda trainer: []
    titan({}, *arguments)


def _wait_for(name):
    wait_until(Path(os.environ["SLURM_FT_RUN"], name).exists, STARTUP)


def titan_donor(step, *arguments):
    """Begins `step` once the file `joined` exists, so that the joining replica heals in it."""
    from slurm_ft.train.titan.trainer import Trainer

    train_step = Trainer.train_step

    def held(trainer, batches):
        if trainer.step == step:
            send("held")
            _wait_for("joined")
        train_step(trainer, batches)

    Trainer.train_step = held
    titan({"buffer": True}, *arguments)


def titan_joiner(replicas, *arguments):
    """Prefetches however short the steps are, and finishes its transfer only once the file `computed` exists."""
    from slurm_ft.train import ft
    from slurm_ft.train.replicas.healing.catch_up import joiner

    join = ft.Manager._join
    receive = ft.PeerTransport.recv_checkpoint

    def announce(manager, may_heal):
        join(manager, may_heal)
        manager._catch_up.joiner._poll_donors(prefetch=True)
        train_workers._gather(replicas)
        Path(os.environ["SLURM_FT_RUN"], "joined").touch()

    def slow_receive(transport, *args, **kwargs):
        _wait_for("computed")
        state = receive(transport, *args, **kwargs)
        model = state["user"]["titan"]["model"][0]
        send("received", calls=model["layers.0.feed_forward.calls"].item(), in_quorum=transport.bytes_received)
        return state

    joiner.MIN_OVERLAP = 0.0
    ft.Manager._join = announce
    ft.PeerTransport.recv_checkpoint = slow_receive
    titan({"buffer": True}, *arguments)


def intervals(kind, replicas, bad_steps):
    """Trains 6 intervals of 2 steps on the same data in all replicas, and reports the weights after each."""
    import torch

    from slurm_ft.train import local_sgd

    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
    manager = train_workers._manager("patched")
    inner = torch.optim.Adam(model.parameters(), lr=0.1)
    if kind == "diloco":
        sync = local_sgd.DiLoCo(manager, [model], inner, torch.optim.SGD(model.parameters(), lr=0.7), 2)
    else:
        sync = local_sgd.LocalSGD(manager, model, inner, 2)
    train_workers._gather(replicas)
    with sync:
        for step in range(1, 13):
            inner.zero_grad()
            model(torch.randn(8, 4) * (NAN if step in bad_steps else 1)).pow(3).mean().backward()
            inner.step()
            if step % 2 == 0:
                assert all(value.isfinite().all() for value in model.state_dict().values())
                send("synced", step=step, weights=model[0].weight.view(-1).tolist())
    manager.shutdown(wait=False)


def plain_torchft(replicas, bad_passes, scaled=False):
    """Commits 12 steps with a gradient of 1 in each replica, and reports the weight, which starts at 0."""
    import torch
    import torchft

    from slurm_ft.train import ft

    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    manager = train_workers._manager("patched", use_async_quorum=True)
    inner = torch.optim.SGD(model.parameters(), lr=1)
    net = ft.DistributedDataParallel(manager, model)
    optimizer = torchft.Optimizer(manager, inner)
    scaler = torch.amp.GradScaler("cpu", enabled=scaled)
    train_workers._gather(replicas)
    while manager.current_step() < 12:
        optimizer.zero_grad()
        scaler.scale(net(torch.tensor([NAN if manager.syncs in bad_passes else 1.0])).sum()).backward()
        manager.allreduce(torch.tensor(NAN)).wait()  # metrics
        manager.allreduce(torch.tensor([torch.inf]), reduce_op=torch.distributed.ReduceOp.MIN).wait()
        if not scaled:
            optimizer.step()
        elif manager.should_commit():
            scaler.step(inner)
            scaler.update()
    send("trained", weight=model.weight.item(), passes=manager.syncs)
    manager.shutdown(wait=False)
