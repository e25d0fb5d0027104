"""A rank without torch that speaks the packets of just-in-time checkpoints: `jit_writer.py FOLDER`.

A write lasts until the test creates FOLDER/release-ATTEMPT. Each `writing` packet adds a byte to
FOLDER/writing-ATTEMPT-RANK. While FOLDER/poisoned exists, each resume fails until the state is given up.
"""

import json
import os
import sys
import threading
import time
from pathlib import Path

from slurm_ft.train import saved
from slurm_ft.train.runtime import progress

folder = Path(sys.argv[1])
attempt = os.environ["SLURM_FT_ATTEMPT"]
rank = os.environ["RANK"]
checkpoint = Path(os.environ["SLURM_FT_JIT_DIR"], "0", "training", "step-last", "step")
agent = progress.channel()
updating = threading.Lock()


def write(command=None):
    updating.acquire()
    while not (folder / f"release-{attempt}").exists():
        agent.send("jit", state="writing")
        with open(folder / f"writing-{attempt}-{rank}", "a") as file:
            file.write(".")
        time.sleep(0.1)
    checkpoint.parent.mkdir(parents=True, exist_ok=True)
    checkpoint.with_suffix(f".{rank}").write_text(str(step))
    checkpoint.with_suffix(f".{rank}").replace(checkpoint)
    manifest = {"step": step, "stage": 0, "ranks": 0, "format": 1}
    checkpoint.with_suffix(f".{rank}").write_text(json.dumps(manifest))
    checkpoint.with_suffix(f".{rank}").replace(checkpoint.with_name("complete.json"))
    agent.send("jit", state="done", step=step, bytes=84_000_000_000, seconds=90.0, error="")


step = int(checkpoint.read_text()) if checkpoint.exists() else 0
is_poisoned = (folder / "poisoned").exists()
if step and os.environ.get("SLURM_FT_GIVEN_UP_STEP") == str(step):
    step = 0
if step and is_poisoned:
    progress.report_load("jit", step)
    agent.flush()
    sys.exit(1)
if step:
    progress.report_phase("healed", source="jit", step=step)
progress.COMMANDS["jit"] = write
agent.send("jit", state="armed")
for _ in range(5):
    step += 1
    progress.report(step=step)
    if is_poisoned and step == 1:
        saved(step, folder / "poisoned")
(folder / f"pid-0-{attempt}-{rank}").write_text(str(os.getpid()))
while not (folder / "finish").exists():
    if (folder / f"crash-{attempt}-{rank}").exists():
        threading.Thread(target=write).start()
        raise RuntimeError("the main thread fails while the write continues")
    time.sleep(0.05)
