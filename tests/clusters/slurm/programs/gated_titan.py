"""A config for `titan --config gated_titan:config`, which trains slowly until the file `last-step` says where to end.

Each rank writes its PID to `pid-REPLICA-RANK`, its step to `step-REPLICA`, and a hash of its final weights to
`weights-REPLICA-RANK`.
"""

import hashlib
import os
import time
from pathlib import Path

import narrow_llama

from slurm_ft.train.titan.trainer import Trainer
from slurm_ft.util.files import write_atomic

FOLDER = Path(os.environ["GATE_FOLDER"])
real_step = Trainer.train_step
real_finish = Trainer._finish


def train_step(trainer, batches):
    write_atomic(FOLDER / f"pid-{trainer.info.replica}-{trainer.info.rank}", str(os.getpid()))
    write_atomic(FOLDER / f"step-{trainer.info.replica}", str(trainer.committed_step))
    if (FOLDER / "last-step").exists():
        trainer.config.training.steps = int((FOLDER / "last-step").read_text())
    else:
        time.sleep(narrow_llama.PAUSE)
    real_step(trainer, batches)


def finish(trainer):
    real_finish(trainer)
    digest = hashlib.sha256()
    for parameter in trainer.engine.model_parts[0].parameters():
        local = parameter.to_local() if hasattr(parameter, "to_local") else parameter
        digest.update(local.detach().numpy().tobytes())
    (FOLDER / f"weights-{trainer.info.replica}-{trainer.info.rank}").write_text(f"{trainer.step} {digest.hexdigest()}")


def config():
    Trainer.train_step = train_step
    Trainer._finish = finish
    return narrow_llama.debugmodel()
