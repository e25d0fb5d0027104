"""`loop.py STEPS SAVE_EVERY` trains one number without torch. Rank 0 writes the checkpoints, as in docs/own-loop.md."""

import functools
import os
import sys
import time
from pathlib import Path

import gate

from slurm_ft.train import last_save, on_save, report

STEPS, SAVE_EVERY = map(int, sys.argv[1:])
RANK = int(os.environ["RANK"])


def save(step):
    path = Path(f"output/step-{step}")
    if RANK == 0:
        # Waits until rank 1 has looked for the file.
        while step % SAVE_EVERY == 0 and step not in gate.recorded("steps-1"):
            time.sleep(0.05)
        path.write_text(str(weight))
    return path


def answer_stop(step):
    """Without torch, the ranks cannot agree on a step to save. So they do it at the gate, where they have the same."""
    if (gate.FOLDER / f"stop-at-{step}").exists() and step != start:
        report(step=step)


on_save(save, every=SAVE_EVERY, keep=2)
last = last_save()
start = last.step if last else 0
weight = int(Path(last.path).read_text()) if last else 0
gate.record(f"starts-{RANK}", start)
for step in range(start + 1, STEPS + 1):
    gate.wait_for(step, functools.partial(answer_stop, step - 1))
    weight = 2 * weight + step
    print(f"rank {RANK} has made step {step}", flush=True)
    report(step=step)
    if step % SAVE_EVERY == 0:
        os.path.exists(f"output/step-{step}")  # makes the node of rank 1 remember the checkpoint as missing
    gate.record(f"steps-{RANK}", step)
Path(f"weight-{RANK}").write_text(str(weight))
