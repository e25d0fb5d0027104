"""Records a run of `titan --config recorded_titan:NAME` for diloco_judge.py or per_step_judge.py.

Each record is a file in RUN/records. It appears before the rank goes on, so a kill loses none that a peer depends on.
"""

import functools
import hashlib
import json
import os
import time
from pathlib import Path

import narrow_llama
import torch
from torch.distributed.tensor import DTensor
from torch.optim.optimizer import register_optimizer_step_post_hook

from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.titan.trainer import Trainer

WRAPPER = "_checkpoint_wrapped_module."
HAS_ENGINE = upstream.BATCH_UNIT == "tokens"
POISONED = 27


def shard(tensor):
    return (tensor.to_local() if isinstance(tensor, DTensor) else tensor).detach().to("cpu", copy=True)


def sharded_dimension(parameter):
    placements = parameter.placements if isinstance(parameter, DTensor) else ()
    return next((placement.dim for placement in placements if placement.is_shard()), 0)


def plain_batch(batch):
    """Returns the tokens, positions, documents and labels. With SDPA, torchtitan 0.3 does not separate documents."""
    if HAS_ENGINE:
        documents = (batch.positions == 0).cumsum(0)
        return [shard(tensor)[None] for tensor in (batch.input, batch.positions, documents, batch.labels)]
    inputs, labels = batch
    return [shard(tensor) for tensor in (inputs["input"], inputs["positions"], torch.zeros_like(labels), labels)]


class Recorder:
    """Its subclasses have `on_batch`, `on_optimizer_step` and `on_quorum`."""

    def __init__(self, trainer):
        self.manager = trainer.manager
        self.replica = int(os.environ["SLURM_FT_REPLICA"])
        self.folder = Path(os.environ["SLURM_FT_RUN"], "records")
        self.folder /= f"{self.replica}.{os.environ['SLURM_FT_ATTEMPT']}/{os.environ['RANK']}"
        self.folder.mkdir(parents=True)
        [model] = trainer.engine.model_parts
        [self.adamw] = trainer.engine.optim.optimizers
        # Activation checkpointing wraps the layers.
        self.names = {parameter: name.replace(WRAPPER, "") for name, parameter in model.named_parameters()}

    def write(self, kind, **fields):
        now = time.monotonic_ns()
        partial = self.folder / "partial"
        if "weights" in fields:
            fields["sharded_along"] = {name: sharded_dimension(parameter) for parameter, name in self.names.items()}
        torch.save({"kind": kind, "time": now, "replica": self.replica, **fields}, partial)
        partial.rename(self.folder / f"{now:020}.pt")

    def weights(self):
        return {name: shard(parameter) for parameter, name in self.names.items()}


class PerStepRecorder(Recorder):
    """Waits for the GPU only after an update, so that it hides no race within a step."""

    @functools.cached_property
    def session(self):
        """Quorum IDs start over with the head's job, but not with a joined one."""
        file = Path(os.environ["SLURM_FT_RUN"], "session.json")
        return json.loads(file.read_text())["id"] if file.exists() else None

    @property
    def try_id(self):
        quorum = self.manager.last_quorum
        return self.session, quorum.quorum_id, quorum.max_step

    def on_batch(self, batch):
        if not self.manager.warming_up:
            self.write("read", try_id=self.try_id, batches=[batch])

    def on_optimizer_step(self, optimizer, *_):
        if optimizer is self.adamw:
            self.write("update", try_id=self.try_id, step=self.manager.current_step(), weights=self.weights())

    def on_quorum(self):
        pass


class DiLoCoRecorder(Recorder):
    def __init__(self, trainer):
        super().__init__(trainer)
        self.batches = []
        self.has_begun = False

    def adamw_digest(self):
        """Shows whose state a heal has brought, and of which step, by whatever way it came."""
        digest = hashlib.sha256()
        for parameter in self.names:
            for _, tensor in sorted(self.adamw.state[parameter].items()):
                digest.update(shard(tensor).numpy().tobytes())
        return digest.hexdigest()

    def on_batch(self, batch):
        has_resumed = not self.has_begun and self.manager.current_step() > 0
        if has_resumed:
            self.write("resume", syncs=self.manager.current_step(), adamw=self.adamw_digest())
        self.has_begun = True
        self.batches.append(batch)

    def on_optimizer_step(self, optimizer, *_):
        if optimizer is self.adamw:
            has_gradients = any(parameter.grad is not None for parameter in self.names)
            self.write("step" if has_gradients else "skip", batches=self.batches, adamw=self.adamw_digest())
            self.batches = []
        elif isinstance(optimizer, torch.optim.SGD):
            fragment = [self.names[parameter] for group in optimizer.param_groups for parameter in group["params"]]
            self.write("commit", syncs=self.manager.current_step(), fragment=fragment, weights=self.weights())

    def on_quorum(self):
        quorum = self.manager.last_quorum  # the Lighthouse's answer
        members = [int(name.partition(":")[0].removeprefix("replica_")) for name in quorum.replica_ids]
        syncs = self.manager.current_step()
        self.write("quorum", id=quorum.quorum_id, members=members, syncs=syncs, adamw=self.adamw_digest())


def record(trainer):
    is_per_step = trainer.config.fault_tolerance.semi_sync_method is None
    recorder = PerStepRecorder(trainer) if is_per_step else DiLoCoRecorder(trainer)
    generate = trainer.microbatch_generator
    start_quorum = trainer.manager.start_quorum

    def record_batch(batch):
        recorder.on_batch(plain_batch(batch))
        return batch

    def start_and_record_quorum(*args, **kwargs):
        start_quorum(*args, **kwargs)
        recorder.on_quorum()

    trainer.microbatch_generator = lambda loader: map(record_batch, generate(loader))
    trainer.manager.start_quorum = start_and_record_quorum
    register_optimizer_step_post_hook(recorder.on_optimizer_step)
    recorder.write("start", weights=recorder.weights())


def recorded(config):
    """Gives a narrow config the optimizer of plain_llama.py, and records its training."""
    train = Trainer.train

    def record_and_train(trainer):
        record(trainer)
        train(trainer)

    Trainer.train = record_and_train
    # With the stock 1e-8, AdamW would magnify the rounding error of a gradient that happens to be near zero.
    if HAS_ENGINE:
        config.optim.optimizer.optimizers[0].eps = 1e-5
    else:
        config.optimizer.param_groups[0].optimizer_kwargs["eps"] = 1e-5
    upstream.set_learning_rate(config, 2e-3)
    return config


def llama(seq_len=16):
    return recorded(narrow_llama.debugmodel(seq_len))


def paced_llama3_8b(seq_len=32):
    """The stock config in small, with the schedule of the debug model. It also runs on the CUDA rig."""
    config = narrow_llama.paced_llama3_8b_tiny(seq_len)
    upstream.set_field(config, "precision.param_dtype", "float32")
    if HAS_ENGINE:  # the rig runs only kernels that the CPU has
        upstream.set_field(config, "model.local_compile.regions", [])
        upstream.unfuse_accumulation(config.model)
    schedule = (config.optim if HAS_ENGINE else config).lr_scheduler
    schedule.warmup_steps = 2
    schedule.decay_ratio = 0.8
    return recorded(config)


def poisoned_llama3_8b(seq_len=32):
    """The update of step POISONED ruins the model, which then trains slowly."""
    config = paced_llama3_8b(seq_len)
    narrow_llama.PAUSE = 0.1
    train = Trainer.train

    def poison_and_train(trainer):
        [model] = trainer.engine.model_parts
        [adamw] = trainer.engine.optim.optimizers

        def poison(*_):
            if trainer.step == POISONED and model.lm_head.weight.grad is not None:
                model.lm_head.weight.detach().mul_(-100)
            if trainer.step > POISONED + 20 and model.lm_head.weight.abs().max() > 10:
                narrow_llama.PAUSE = 5.0

        adamw.register_step_post_hook(poison)
        train(trainer)

    Trainer.train = poison_and_train
    return config


def slow_llama3_8b(seq_len=32):
    """Takes two seconds for a step, until the file `hurry` exists."""
    config = paced_llama3_8b(seq_len)
    train_step = Trainer.train_step

    def slow_step(trainer, batches):
        narrow_llama.PAUSE = 0.0 if Path("hurry").exists() else 2.0
        train_step(trainer, batches)

    Trainer.train_step = slow_step
    return config
