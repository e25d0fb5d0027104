"""`recorded_titan:llama`, which trains slowly until the run folder has a file `finish`."""

import os
import time
from pathlib import Path

import recorded_titan

from slurm_ft.train.titan.trainer import Trainer

PAUSE = 3.0


def llama():
    train_step = Trainer.train_step

    def paced(trainer, batches):
        if not Path(os.environ["SLURM_FT_RUN"], "finish").exists():
            time.sleep(PAUSE)
        train_step(trainer, batches)

    Trainer.train_step = paced
    return recorded_titan.llama()
