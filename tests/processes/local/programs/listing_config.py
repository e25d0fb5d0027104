"""`digest_config:small`, whose ranks write the files of their slurm_ft modules to modules.REPLICA.ATTEMPT."""

import json
import os
import sys
from pathlib import Path

import digest_config

from slurm_ft.train.titan.trainer import Trainer

_close = Trainer.close


def _list_modules_and_close(trainer):
    files = {name: module.__file__ for name, module in sys.modules.items() if name.split(".")[0] == "slurm_ft"}
    name = f"modules.{os.environ['SLURM_FT_REPLICA']}.{os.environ['SLURM_FT_ATTEMPT']}"
    Path(os.environ["SLURM_FT_RUN"], name).write_text(json.dumps(files))
    _close(trainer)


Trainer.close = _list_modules_and_close


def small():
    return digest_config.small()
