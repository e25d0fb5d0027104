"""`resumes.py --steps N [--ignore]` resumes from its checkpoint and trains to step N, or forever if N is 0."""

import os
import sys
import time
from pathlib import Path

from slurm_ft.train import last_save, on_save, report


def save(step):
    path = Path(os.environ["SLURM_FT_RUN"], f"checkpoint-{os.environ['SLURM_FT_REPLICA']}-{step}")
    path.write_text(str(step))
    return path


on_save(save)
last = None if "--ignore" in sys.argv else last_save()
step = int(Path(last.path).read_text()) if last else 0
steps = int(sys.argv[2])
print(f"from step {step} of {os.environ['NUM_REPLICA_GROUPS']} replicas", flush=True)
while not steps or step < steps:
    step += 1
    report(step=step)
    time.sleep(0.05)
