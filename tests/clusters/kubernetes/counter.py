"""Counts training steps without torch, saves on request, and exits once the run folder has a file `finish`."""

import os
import time
from pathlib import Path

from slurm_ft.train import last_save, on_save, report

folder = Path(os.environ["SLURM_FT_RUN"])


def save(step):
    time.sleep(float(os.environ.get("SAVE_SECONDS", 0)))
    path = Path(f"{folder.name}-step-{step}")
    path.write_text(str(step))
    return path


on_save(save)
step = int(Path(last.path).read_text()) if (last := last_save()) else 0
with open(folder / "starts", "a") as starts:
    print(step, file=starts)
while not (folder / "finish").exists():
    step += 1
    report(step=step)
    print("counted", step)
    time.sleep(0.2)
