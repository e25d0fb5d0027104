"""Records a DiLoCo run of `titan --config recorded_titan:llama` for diloco_judge.py.

Each record is a file in RUN/records. It appears before the rank goes on, so a kill loses none that a peer depends on.
"""

import hashlib
import os
import time
from pathlib import Path

import narrow_llama
import torch
from torch.distributed.tensor import DTensor
from torch.optim.optimizer import register_optimizer_step_post_hook

from slurm_ft.train.titan.trainer import Trainer


def shard(tensor):
    return (tensor.to_local() if isinstance(tensor, DTensor) else tensor).detach().clone()


class Recorder:
    def __init__(self, trainer):
        self.replica = int(os.environ["SLURM_FT_REPLICA"])
        self.folder = Path(os.environ["SLURM_FT_RUN"], "records")
        self.folder /= f"{self.replica}.{os.environ['SLURM_FT_ATTEMPT']}/{os.environ['RANK']}"
        self.folder.mkdir(parents=True)
        [model] = trainer.model_parts
        [self.adamw] = trainer.optimizers
        self.names = {parameter: name for name, parameter in model.named_parameters()}
        self.batches = []

    def write(self, kind, **fields):
        now = time.monotonic_ns()
        partial = self.folder / "partial"
        torch.save({"kind": kind, "time": now, "replica": self.replica, **fields}, partial)
        partial.rename(self.folder / f"{now:020}.pt")

    def weights(self):
        return {name: shard(parameter) for parameter, name in self.names.items()}

    def adamw_digest(self):
        """Shows whose state a heal has brought, and of which step, by whatever way it came."""
        digest = hashlib.sha256()
        for parameter in self.names:
            for _, tensor in sorted(self.adamw.state[parameter].items()):
                digest.update(shard(tensor).numpy().tobytes())
        return digest.hexdigest()

    def on_batch(self, batch):
        inputs, labels = batch
        self.batches.append((inputs["input"].clone(), labels.clone()))
        return batch

    def on_optimizer_step(self, optimizer, *_):
        if optimizer is self.adamw:
            self.write("step", batches=self.batches, adamw=self.adamw_digest())
            self.batches = []
        elif isinstance(optimizer, torch.optim.SGD):
            fragment = [self.names[parameter] for group in optimizer.param_groups for parameter in group["params"]]
            self.write("commit", fragment=fragment, weights=self.weights())

    def on_quorum(self, manager):
        quorum = manager.last_quorum  # the Lighthouse's answer
        members = [int(name.partition(":")[0].removeprefix("replica_")) for name in quorum.replica_ids]
        self.write(
            "quorum", id=quorum.quorum_id, members=members, syncs=manager.current_step(), adamw=self.adamw_digest()
        )


def record(trainer):
    recorder = Recorder(trainer)
    batch_generator = trainer.batch_generator
    start_quorum = trainer.manager.start_quorum

    def start_and_record_quorum(*args, **kwargs):
        start_quorum(*args, **kwargs)
        recorder.on_quorum(trainer.manager)

    trainer.batch_generator = lambda loader: map(recorder.on_batch, batch_generator(loader))
    trainer.manager.start_quorum = start_and_record_quorum
    register_optimizer_step_post_hook(recorder.on_optimizer_step)
    recorder.write("start", weights=recorder.weights())


def llama(seq_len=16):
    train = Trainer.train

    def record_and_train(trainer):
        record(trainer)
        train(trainer)

    Trainer.train = record_and_train
    config = narrow_llama.debugmodel(seq_len)
    # With the stock 1e-8, AdamW would magnify the rounding error of a gradient that happens to be near zero.
    [group] = config.optimizer.param_groups
    group.optimizer_kwargs |= {"lr": 2e-3, "eps": 1e-5}
    return config
