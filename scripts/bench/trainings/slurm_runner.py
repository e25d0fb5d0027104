"""The torchft baseline on Slurm: one job per replica, and a loop that resubmits failed jobs.

    python slurm_runner.py FOLDER        (FOLDER/task.json: how many replicas, and the trainer's command)

Polls squeue every 0.2 s, which only a single-user cluster tolerates. On a shared cluster, 5 to 10 s is usual.
"""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

INTERVAL = 0.2
START = "BENCH_START"
"""Duplicates trainer.START, to avoid importing torch."""


def submit(replica: int, task: dict[str, object], folder: Path, start: int = 1) -> str:
    """Submits the replica's `start`-th job and returns its id."""
    trainer = task["trainer"]
    assert isinstance(trainer, list)
    script = f"#!/bin/bash\nexport REPLICA_GROUP_ID={replica} NUM_REPLICA_GROUPS={task['replicas']} {START}={start}\n"
    script += f"exec {shlex.join([sys.executable, *map(str, trainer)])}\n"
    options = ["--parsable", "--no-requeue", "-N1", "-n1", "--mem=1", f"--output={folder}/job-%j.log"]
    result = subprocess.run(["sbatch", *options], input=script, text=True, capture_output=True, check=True)
    return result.stdout.strip()


def alive() -> set[str]:
    """Returns the ids of pending and running jobs."""
    argv = ["squeue", "--noheader", "--format=%i", "--states=PENDING,RUNNING,CONFIGURING"]
    return set(subprocess.run(argv, text=True, capture_output=True, check=True).stdout.split())


def ended(folder: Path) -> set[int]:
    """Replicas that have trained all steps."""
    try:
        lines = (folder / "log").read_text().splitlines()
    except FileNotFoundError:
        return set()
    return {json.loads(line)["replica"] for line in lines if '"end"' in line}


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    folder = Path(sys.argv[1])
    task = json.loads((folder / "task.json").read_text())
    jobs = {replica: submit(replica, task, folder) for replica in range(task["replicas"])}
    starts = dict.fromkeys(jobs, 1)
    try:
        while not ended(folder):
            time.sleep(INTERVAL)
            active = alive()
            for replica, job in jobs.items():
                if job not in active and not ended(folder):
                    print(f"detected replica {replica}: job {job} is gone", flush=True)
                    starts[replica] += 1
                    jobs[replica] = submit(replica, task, folder, starts[replica])
        time.sleep(2)  # the others end within a step or two
    finally:
        subprocess.run(["scancel", "--full", *jobs.values()], env=os.environ, check=False)


if __name__ == "__main__":
    main()
