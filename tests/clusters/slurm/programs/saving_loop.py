"""Trains without torch, saves and resumes, until the file `enough` exists."""

import time
from pathlib import Path

from slurm_ft.train import last_save, on_save, report


def save(step):
    path = Path(f"step-{step}").absolute()
    path.write_text(str(step))
    return str(path)


on_save(save, every=5)
last = last_save()
step = last.step if last else 0
while not Path("enough").exists():
    step += 1
    time.sleep(0.1)
    report(step=step, loss=2 + 100 / (20 + step))
