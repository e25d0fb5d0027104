"""A config for `titan --config titan_at_gate:config`. It records its final weights as `gated_titan` does."""

import gate
import gated_titan

from slurm_ft.train.config_registry import llama3_debugmodel
from slurm_ft.train.titan.trainer import Trainer


def train_step(trainer, batches):
    gate.wait_for(trainer.step)
    gated_titan.real_step(trainer, batches)
    gate.record(f"steps-{trainer.info.replica}", trainer.step)


def config():
    Trainer.train_step = train_step
    Trainer._finish = gated_titan.finish
    return llama3_debugmodel()
