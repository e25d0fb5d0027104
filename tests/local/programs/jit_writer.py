"""A rank without torch that speaks the packets of just-in-time checkpoints: `jit_writer.py FOLDER`.

A write lasts until the test creates FOLDER/release-ATTEMPT. Each `writing` packet adds a byte to
FOLDER/writing-ATTEMPT-RANK. While FOLDER/poisoned exists, two resumes fail, and the third starts from step 0.
"""

import os
import sys
import threading
import time
from pathlib import Path

from slurm_ft.train.runtime import progress

folder = Path(sys.argv[1])
attempt = os.environ["SLURM_FT_ATTEMPT"]
rank = os.environ["RANK"]
checkpoint = Path(os.environ["SLURM_FT_JIT_DIR"], "step-last", "step")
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
    agent.send("jit", state="done", step=step, bytes=84_000_000_000, seconds=90.0, error="")


step = int(checkpoint.read_text()) if checkpoint.exists() else 0
if step and (folder / "poisoned").exists():
    if int(attempt) <= 3:
        sys.exit(1)
    step = 0
if step:
    progress.report_phase("healed", source="jit", step=step)
progress.COMMANDS["jit"] = write
agent.send("jit", state="armed")
for _ in range(5):
    step += 1
    progress.report(step=step)
(folder / f"pid-0-{attempt}-{rank}").write_text(str(os.getpid()))
while not (folder / "finish").exists():
    if (folder / f"crash-{attempt}-{rank}").exists():
        threading.Thread(target=write).start()
        raise RuntimeError("the main thread fails while the write continues")
    time.sleep(0.05)
