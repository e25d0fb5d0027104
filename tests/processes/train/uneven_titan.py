"""A tiny titan config whose replicas train at different speeds, and trace their state at each commit and resume."""

import json
import os
import time

import narrow_llama

from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.titan import save_agreement
from slurm_ft.train.titan.restorer import Restorer
from slurm_ft.train.titan.trainer import Trainer


def trace_after(owner, method):
    original = getattr(owner, method)

    def traced(self, *args):
        original(self, *args)
        trainer = self if owner is Trainer else self._trainer
        weights = sum(float(t.double().sum()) for state in trainer.state.weights() for t in state.values())
        entry = {"at": method, "step": trainer.step, "weights": weights, "batches": trainer.dataloader.count}
        if trainer.info.rank == 0:
            with open(f"{os.environ['SLURM_FT_RUN']}/trace.{trainer.info.replica}", "a") as file:
                print(json.dumps(entry), file=file)

    setattr(owner, method, traced)


def config():
    train_step = Trainer.train_step

    def slow_step(trainer, batches):
        time.sleep(0.15 * (1 + trainer.info.replica))
        train_step(trainer, batches)

    Trainer.train_step = slow_step
    save_agreement.WAIT_FOR_SYNC = 0.0
    trace_after(Trainer, "_after_commit")
    trace_after(Restorer, "_load")
    result = narrow_llama.debugmodel(seq_len=8)
    upstream.set_batch_size(result, 1)
    return result
