"""W&B and TensorBoard show one run across restarts, without duplicate steps. Both run offline."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from slurm_ft.train.patches.wandb import newest_step
from tests.processes.local.offline_wandb import OFFLINE
from tests.processes.local.running import Run

WANDB = str(Path(sys.executable).with_name("wandb"))
KEPT = 50
KILLED = 77
LAST = 120

TRACKS = f"""
import os, threading
from pathlib import Path

import wandb
from torch.utils.tensorboard import SummaryWriter
from slurm_ft.train import report

checkpoint = Path("checkpoint")
step = int(checkpoint.read_text()) if checkpoint.exists() else 0
tracked = wandb.init(project="test", settings=wandb.Settings(x_transaction_log_flush_interval=0.05))
writer = SummaryWriter(os.environ["TENSORBOARD_LOGGING_DIR"], purge_step=step + 1, flush_secs=1)
while step < {LAST}:
    step += 1
    report(step)
    tracked.log({{"attempt": int(os.environ["SLURM_FT_ATTEMPT"])}}, step=step)
    writer.add_scalar("attempt", int(os.environ["SLURM_FT_ATTEMPT"]), step)
    if step == {KEPT}:
        checkpoint.write_text(str(step))
    if step == {KILLED} and os.environ["SLURM_FT_ATTEMPT"] == "1":
        writer.flush()
        Path("pid").write_text(str(os.getpid()))
        threading.Event().wait()
writer.close()
tracked.finish()
"""


def wandb_files(folder: Path) -> list[Path]:
    return sorted(folder.glob("**/offline-run-*/run-*.wandb"))


def wandb_rows(file: Path) -> list[dict[str, Any]]:
    """Returns the history rows of a W&B file, parsed by W&B's own reader."""
    out = subprocess.run(
        [WANDB, "leet", "inspect", "--json", str(file)], env=os.environ | OFFLINE, capture_output=True, timeout=60
    )
    records = [json.loads(line) for line in out.stdout.splitlines()]
    return [record["history"]["item"] for record in records if record["type"] == "history"]


def tensorboard_steps(folder: Path, tag: str) -> dict[int, float]:
    """Returns the values that TensorBoard shows by step, and checks that the steps increase strictly."""
    from tensorboard.backend.event_processing.event_accumulator import SCALARS, EventAccumulator

    shown = EventAccumulator(str(folder), size_guidance={SCALARS: 0}).Reload().Scalars(tag)
    steps = [item.step for item in shown]
    assert steps == sorted(set(steps))
    return {item.step: item.value for item in shown}


@pytest.mark.compares
def test_restarted_rank_continues_the_same_wandb_and_tensorboard_run(run: Run) -> None:
    run.program.write_text(TRACKS)
    run.environment |= OFFLINE
    run.start("--no-zygote")  # it would import more of torch than this program does
    pid = run.wait_until(lambda: (run.folder / "pid").exists() and (run.folder / "pid").read_text())
    # W&B writes a step only when the next one is logged.
    run.wait_until(lambda: newest_step(wandb_files(run.folder)[0]) == KILLED - 1, "W&B has flushed its log")
    os.kill(int(pid), signal.SIGKILL)
    assert run.ended()[0] == 0

    shown = tensorboard_steps(run.paths.root / "tensorboard" / "replica_0", "attempt")
    assert shown == {step: 1 if step <= KEPT else 2 for step in range(1, LAST + 1)}, "repeated steps overwrite"

    first, second = wandb_files(run.folder)
    assert first.name == second.name, "both are the same run"
    rows = [(row["_step"], row["attempt"]) for file in (first, second) for row in wandb_rows(file)]
    assert rows == [(step, 1 if step < KILLED else 2) for step in range(1, LAST + 1)], "W&B keeps the first of each"


SEVERAL = """
import json
import wandb
from slurm_ft.train.world import wandb_runs

wandb_runs.watch()
ids = []
for settings in ({}, {}, {"id": "mine"}, {"fork_from": "other?_step=3"}):
    run = wandb.init(project="test", **settings)
    run.log({"long": "x" * 100_000}, step=len(ids))
    run.log({}, step=9)
    run.finish()
    ids.append(run.id)
print(json.dumps(ids))
"""


@pytest.mark.long
def test_consecutive_wandb_runs_of_a_rank_get_distinct_ids(tmp_path: Path) -> None:
    assigned = "r-0123abcd-0-0"
    variables = {"WANDB_RUN_ID": assigned, "WANDB_RESUME": "allow", "SLURM_FT_REPLICA": "0", "RANK": "0"}
    variables |= {"SLURM_FT_RUN": str(tmp_path / "r"), "SLURM_FT_ATTEMPT": "1"}
    out = subprocess.run(
        [sys.executable, "-c", SEVERAL],
        env=os.environ | OFFLINE | variables,
        cwd=tmp_path,
        capture_output=True,
        timeout=60,
    )
    first, second, chosen, forked = json.loads(out.stdout)
    assert (first, second, chosen) == (assigned, f"{assigned}-2", "mine")
    assert not forked.startswith(assigned), "W&B cannot combine resume with fork_from"
    steps = {file.stem: newest_step(file) for file in wandb_files(tmp_path)}
    expected = {f"run-{assigned}": 0, f"run-{assigned}-2": 1, "run-mine": 2}
    assert steps.items() >= expected.items(), "empty rows do not count"
