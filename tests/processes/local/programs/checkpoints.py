"""Counts steps and writes checkpoints without torch. Files in the working directory control it.

finish: end the training; hold: writes wait; hold-REPLICA-STEP: that write waits; nan: the loss is NaN.
A waiting write creates the file `asked` once the rank has received another request.
"""

import os
import sys
import threading
import time
from pathlib import Path

from slurm_ft.train import last_save, on_save, report, saved
from slurm_ft.train.recovery.saver import local_saver, saver
from slurm_ft.train.runtime import progress

MODE = sys.argv[1]
REPLICA = os.environ["SLURM_FT_REPLICA"]
RANK = os.environ["RANK"]


def write(step):
    folder = Path(os.environ.get("PARENT", ""), f"checkpoints/{REPLICA}-{step}").absolute()
    folder.mkdir(parents=True, exist_ok=True)
    while Path("hold").exists() or Path(f"hold-{REPLICA}-{step}").exists():
        if local_saver().requested:
            Path("asked").touch()
        time.sleep(0.02)
    (folder / RANK).write_text(str(step))
    return folder


def write_in_background(step, request="", final=False):
    """As titan does: replica 0 writes for all."""
    pending = saver().begin(step, request, final)
    if REPLICA == "0":
        threading.Thread(target=lambda: pending.finish(write(step), model="exported")).start()
    else:
        pending.finish(wrote=False)


while RANK == "1" and MODE == "callback" and not Path("checkpoints/0-30/0").exists():
    time.sleep(0.02)  # a late rank: the checkpoints of rank 0 alone are not complete
if MODE == "callback":
    on_save(write)
if MODE == "defaults":
    on_save(write, every=5, keep=1)
if MODE == "trainer":
    saver()
    progress.channel().send("quorum", quorum_id=1, step=0)
step = last.step if (last := last_save()) else 0
print("starts at", step, flush=True)
while not Path("finish").exists() and str(step) not in sys.argv[2:]:
    step += 1
    report(step=step, loss=float("nan") if Path("nan").exists() else 1.0)
    if MODE == "own" and step % 10 == 0:
        saved(step, write(step))
    if MODE == "trainer" and (request := saver().waiting):
        write_in_background(step, request)
    time.sleep(0.02)
if MODE != "trainer":
    saved(step, write("final"), final=True)
elif REPLICA == "0":
    write_in_background(step, final=True)
else:
    while Path("hold").exists() and not Path("leave").exists():
        time.sleep(0.02)
    saved(step, wrote=False, final=True)
