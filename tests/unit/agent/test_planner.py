from __future__ import annotations

from pathlib import Path

from slurm_ft.run_folder import lease
from slurm_ft.run_folder.lease import Claim
from tests.unit.agent.rank_environments import wandb_run_id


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
