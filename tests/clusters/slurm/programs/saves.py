"""Logs steps to a file, saves on request, and resumes from the last checkpoint. Does not use torch.

    saves.py LEDGER STEPS

Each line of LEDGER is `replica attempt step`. The last step waits for a file `go` next to LEDGER.
"""

import os
import sys
import time
from pathlib import Path

from slurm_ft.train import last_save, on_save, report

ledger = Path(sys.argv[1])
steps = int(sys.argv[2])
replica = os.environ["SLURM_FT_REPLICA"]
attempt = os.environ["SLURM_FT_ATTEMPT"]


def save(step: int) -> str:
    path = ledger.with_name(f"ckpt-{replica}-{step}")
    path.write_text(str(step))
    return str(path)


on_save(save)
last = last_save()
step = int(Path(last.path).read_text()) if last else 0
while step < steps:
    if step == steps - 1 and not ledger.with_name("go").exists():
        report(step)
        time.sleep(0.05)
        continue
    step += 1
    with ledger.open("a") as file:
        file.write(f"{replica} {attempt} {step}\n")
    report(step, loss=1.0 / step)
    time.sleep(0.05)
