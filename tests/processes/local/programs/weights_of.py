"""Runs a training script up to the step that the file `steps` names, and writes a digest of this rank's weights."""

import hashlib
import os
import runpy
import sys
from pathlib import Path

import torch  # noqa: F401 - so that ranks are forked from a process that has it
import torchft  # noqa: F401

from slurm_ft.train.state.training_state import TrainingState

folder = Path(os.environ["RUN_TEST"])
sys.argv = [sys.argv[1], (folder / "steps").read_text()]
model = runpy.run_path(sys.argv[0], run_name="__main__")["model"]
weights = b"".join(shard.cpu().numpy().tobytes() for shard in TrainingState([model], []).weights()[0].values())
filename = f"weights-{os.environ['REPLICA_GROUP_ID']}-{os.environ['RANK']}"
(folder / filename).write_text(hashlib.sha256(weights).hexdigest())
