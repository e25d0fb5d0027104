"""Samples of what an agent puts into a rank's environment."""

from __future__ import annotations

from pathlib import Path

from slurm_ft.agent.environ import RankContext
from slurm_ft.agent.planner import Planner
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.run_folder.paths import RunPaths

CONTEXT = RankContext(
    run="/runs/my run",
    replica=2,
    replicas=4,
    min_replicas=3,
    attempt=5,
    rank=9,
    local_rank=1,
    ranks=16,
    ranks_per_host=8,
    first_host="10.0.0.7",
    port=23456,
    socket="@slurm-ft-1",
    lighthouse="http://127.0.0.1:4711",
    error_file="/runs/my run/errors/2-5-9.json",
    scratch="/scratch/me",
    tracked_as="my_run-1a2b",
)


def wandb_run_id(folder: Path) -> str:
    """Returns the W&B run ID of rank 0 of the run in `folder`."""
    planner = Planner(RunPaths(folder), RunSpec("r", ReplicaSpec(("true",))), 0, ["a"], 0, "sock", "http://l", "", 0)
    return planner.plans(1, "a", 1)[0].environment["WANDB_RUN_ID"]
