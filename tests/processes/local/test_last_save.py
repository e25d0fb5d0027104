"""A run that falls below --min-replicas saves before it ends, although its survivor is blocked in torchft's quorum."""

import sys
from pathlib import Path

import pytest

from slurm_ft.controller.lighthouse.server import extension_path
from slurm_ft.core.events import Kind
from slurm_ft.train import last_save

PROGRAM = """
import os, sys, time, torch
from slurm_ft.train import ReplicatedOptimizer, on_save, report

model = torch.nn.Linear(2, 2)
optimizer = ReplicatedOptimizer(model, torch.optim.SGD(model.parameters(), lr=0.1))
on_save(lambda step: optimizer.save(f"{sys.argv[1]}/step-{step}"))
while True:
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    report(step=optimizer.current_step())
    if optimizer.current_step() == 3 and os.environ["SLURM_FT_REPLICA"] == "0":
        time.sleep(1)
        os._exit(1)
"""


@pytest.mark.compares
@pytest.mark.skipif(extension_path() is None, reason="torchft is not installed here")
def test_the_survivor_saves_before_the_run_is_given_up(run, tmp_path):
    script = tmp_path / "train.py"
    script.write_text(PROGRAM)
    options = ("--replicas=2", "--min-replicas=2", "--restarts-in-place=0", "--restarts-by-step=0")
    run.start(*options, command=(sys.executable, str(script), str(tmp_path)))
    run.wait_until(lambda: run.events(Kind.SAVE_ENDED))
    assert run.ended()[0] == 1
    save = last_save(run.paths.root)
    assert save.step == 3 and Path(save.path, ".metadata").exists()
