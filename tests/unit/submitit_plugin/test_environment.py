"""JobEnvironment describes the whole job, although a rank's Slurm variables describe only its replica."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from slurm_ft.agent.environ import RankContext, rank_environment
from slurm_ft.launch.base import Session
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submitit_plugin.environment import SlurmFTJobEnvironment


def test_tasks_and_hosts_are_those_of_the_whole_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Session("a", "7", ("n1", "n2", "n3", "n4")).write(RunPaths(tmp_path))
    context = RankContext(
        str(tmp_path), 1, 2, 1, 1, 5, 1, 8, 4, "n3", 20000, "@s", "http://l", "/e", nodes=("n3", "n4")
    )
    for name, value in rank_environment({"SLURM_JOB_ID": "7", "PATH": os.environ["PATH"]}, context, {}).items():
        monkeypatch.setenv(name, value)
    job_env = SlurmFTJobEnvironment()
    assert job_env.hostnames == ["n1", "n2", "n3", "n4"]
    assert (job_env.num_nodes, job_env.num_tasks, job_env.node, job_env.global_rank, job_env.local_rank) == (
        4,
        16,
        3,
        13,
        1,
    )
    monkeypatch.delenv("SLURM_FT_RUN")
    assert job_env.hostnames == ["n3", "n4"]
