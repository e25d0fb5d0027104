"""The keeper on a real Slurm, where it runs in its own job step."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.keeper.address import socket_path
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.jobs import PROGRAMS, Job, processes_with
from tests.support.waiting import wait_until

RESUME_LINE = re.compile(r"keeper (\d+): resumes from step (\d+)")


def _steps(cluster: DevCluster) -> list[str]:
    argv = ["squeue", "--steps", "--noheader", "--format=%j %N"]
    return subprocess.run(argv, env=cluster.environ, capture_output=True, text=True, timeout=30).stdout.splitlines()


def _keeper(job: Job, replica: int, attempt: int) -> tuple[int, int]:
    """Returns the keeper's pid and the restored step, from the rank's log."""
    log = job.run / "replicas" / str(replica) / f"attempt_{attempt}" / "0.log"
    match = job.wait_until(lambda: log.exists() and RESUME_LINE.search(log.read_text()), f"the resume line in {log}")
    return int(match[1]), int(match[2])


def _trains(job: Job, replica: int, attempt: int) -> None:
    job.until(Kind.PROGRESSED, replica, lambda event: event.data["attempt"] == attempt)


@pytest.mark.compares
def test_new_job_step_restores_from_the_keepers_job_step(submit, devcluster: DevCluster, tmp_path: Path) -> None:
    finish = tmp_path / "finish"
    program = ("--", "python", str(PROGRAMS / "kept_steps.py"), str(finish))
    job = submit("--replicas", "2", "--keeper", "live", *program)
    for replica in (0, 1):
        _trains(job, replica, 1)
    steps = [line.split()[0] for line in _steps(devcluster)]
    assert {"sft-keeper-1", "sft-r0-s1", "sft-r1-s1"} <= set(steps)
    before, first = _keeper(job, 1, 1)
    assert first == 0
    job.kill_agent(1)
    _trains(job, 1, 2)
    assert [event.data["step"] for event in job.events(Kind.STEP_LAUNCHED, 1)] == [1, 2]
    after, step = _keeper(job, 1, 2)
    assert after == before and step > 0
    assert Path(f"/proc/{before}/cgroup").exists()
    finish.touch()
    job.finish(0)
    assert [event.data["what"] for event in job.events(Kind.KEEPER)] == ["started"]
    _nothing_is_left(job)


def test_scancel_leaves_no_keeper(short_folder: Path, slurm_root: str, tmp_path: Path) -> None:
    """As with cgroups, the srun clients get no SIGTERM. The keepers must exit without waiting for SIGKILL."""
    shape = {"hosts": 2, "kill_wait": 600, "proctrack": "pgid", "slurm_root": slurm_root}
    with DevCluster(folder=short_folder, die_with=os.getpid(), **shape) as cluster:
        program = ("python", str(PROGRAMS / "kept_steps.py"), "/never")
        job = Job(cluster, tmp_path, "--replicas", "2", "--keeper", "live", "--", *program)
        _trains(job, 1, 1)
        keeper, _ = _keeper(job, 1, 1)
        (started,) = job.events(Kind.RUN_STARTED)
        subprocess.run(["scancel", started.data["job_id"]], env=cluster.environ, check=True, timeout=30)
        job.output()
        wait_until(lambda: not os.path.exists(f"/proc/{keeper}"), 40, "the keeper has ended")
        _nothing_is_left(job)


def _nothing_is_left(job: Job) -> None:
    wait_until(lambda: not processes_with(str(job.run)), 40, "no process of the run is left")
    folders = [socket_path(job.run, f"node{number}").parent for number in (1, 2, 3, 4)]
    assert not [folder for folder in folders if folder.exists()]
