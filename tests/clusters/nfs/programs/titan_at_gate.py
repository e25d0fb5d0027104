"""A config for `titan --config titan_at_gate:config`. Each replica saves its final weights to `weights-REPLICA.npy`."""

import gate
import numpy
import torch

from slurm_ft.train.config_registry import llama3_debugmodel
from slurm_ft.train.titan.trainer import Trainer

real_step = Trainer.train_step
real_finish = Trainer._finish


def train_step(trainer, batches):
    gate.wait_for(trainer.step)
    real_step(trainer, batches)
    gate.record(f"steps-{trainer.info.replica}", trainer.step)


def finish(trainer):
    real_finish(trainer)
    [model] = trainer.engine.model_parts
    parts = [part.to_local() if hasattr(part, "to_local") else part for part in model.parameters()]
    weights = torch.cat([part.detach().flatten() for part in parts])
    numpy.save(gate.FOLDER / f"weights-{trainer.info.replica}.npy", weights.numpy())


def config():
    Trainer.train_step = train_step
    Trainer._finish = finish
    return llama3_debugmodel()
