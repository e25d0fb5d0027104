"""Runs programs/replicated.py, and compares its checkpoints with plain PyTorch."""

import runpy
import warnings
from pathlib import Path

from tests.processes.local.running import PYTHON

PROGRAM = str(Path(__file__).with_name("programs") / "replicated.py")
PRELUDE = """
import os, time
from pathlib import Path

REPLICA, ATTEMPT, RANK = (int(os.environ[name]) for name in ("SLURM_FT_REPLICA", "SLURM_FT_ATTEMPT", "RANK"))

def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.05)
"""


def start(run, *options, steps=10**6, hooks=""):
    (run.folder / "steps").write_text(str(steps))
    (run.folder / "hooks.py").write_text(PRELUDE + hooks)
    run.start(*options, command=(PYTHON, PROGRAM))


def assert_trained(checkpoint, steps):
    import torch
    import torch.distributed.checkpoint as dcp

    expected = runpy.run_path(PROGRAM)["expected"](steps)
    loaded = {name: torch.zeros_like(tensor) for name, tensor in expected.items()}
    with warnings.catch_warnings(action="ignore"):  # about the missing process group
        dcp.load({"model": loaded}, checkpoint_id=checkpoint)
    torch.testing.assert_close(loaded, expected)
