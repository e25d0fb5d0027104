"""Runs train_diloco.py in float64, up to the step that the file `steps` names. Replica 1 dies at step `sys.argv[1]`."""

import os
import runpy
import signal
import sys
import time
from pathlib import Path

import torch
import torchft  # noqa: F401 - so that ranks are forked from a process that has it

import slurm_ft.train
from slurm_ft.train import report

KILL_STEP = int(sys.argv[1])
IS_VICTIM = all(os.environ[name] == "1" for name in ("REPLICA_GROUP_ID", "RANK", "SLURM_FT_ATTEMPT"))


def report_or_die(step, loss):
    if IS_VICTIM and step == KILL_STEP:
        os.kill(os.getpid(), signal.SIGKILL)
    report(step=step, loss=loss)
    time.sleep(0.02)  # limits the steps that the test must repeat


slurm_ft.train.report = report_or_die
torch.set_default_dtype(torch.float64)
sys.argv = ["train_diloco.py", Path("steps").read_text()]
runpy.run_path(sys.argv[0], run_name="__main__")
