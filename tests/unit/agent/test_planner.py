from __future__ import annotations

from pathlib import Path

from slurm_ft.agent.planner import Planner
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.lease import Claim
from slurm_ft.run_folder.paths import RunPaths


def wandb_run_id(folder: Path) -> str:
    """Returns the W&B run ID of rank 0 of the run in `folder`."""
    planner = Planner(RunPaths(folder), RunSpec("r", ReplicaSpec(("true",))), 0, ["a"], 0, "sock", "http://l", "", 0)
    return planner.plans(1, "a", 1)[0].environment["WANDB_RUN_ID"]


def test_tracker_id_is_stable_across_jobs_and_unique_per_run(tmp_path: Path) -> None:
    first = tmp_path / "1" / "my run: 7"
    other = tmp_path / "2" / "my run: 7"
    for began, folder in enumerate((first, other), 1):
        folder.mkdir(parents=True)
        lease.take(folder / "lease", Claim(1, at=began))
    before = wandb_run_id(first)
    lease.take(first / "lease", Claim(2, at=9.0))
    assert wandb_run_id(first) == before != wandb_run_id(other)
    assert before.startswith("my_run__7-"), "W&B allows few characters"
