"""The tests that scripts/dev/slurm_matrix runs on every supported Slurm release.

    pytest tests/clusters/slurm/test_releases.py --slurm-root DIR

Without --slurm-root, they use the installed Slurm.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.slurm.client import SlurmClient
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.jobs import ENDLESS, PROGRAMS, Job
from tests.support.waiting import wait_until

Submit = Callable[..., Job]


@pytest.fixture
def submit(devcluster: DevCluster, tmp_path: Path) -> Iterator[Submit]:
    jobs: list[Job] = []

    def start(*arguments: str) -> Job:
        jobs.append(Job(devcluster, tmp_path, *arguments))
        return jobs[-1]

    yield start
    for job in jobs:
        if job.process.poll() is None:
            subprocess.run(["scancel", "--full", "--partition=dev"], env=job.environ, timeout=30)
            job.process.kill()
        job.process.communicate()
    wait_until(lambda: set(devcluster.states().values()) == {"idle"}, 30, "all hosts idle again")


def attempts(job: Job) -> list[int]:
    status = json.loads(job.slurm_ft("status", str(job.run), "--json"))
    return [row["attempt"] for row in status["replicas"]]


def test_boot_every_host_runs_a_step_with_the_users_own_python(devcluster: DevCluster) -> None:
    probe = "echo $SLURMD_NODENAME ${LD_LIBRARY_PATH:-none} $(python -c 'print(6 * 7)')"
    argv = ["srun", "-N4", "bash", "-c", probe]
    result = subprocess.run(argv, env=devcluster.environ, capture_output=True, text=True, timeout=60)
    assert result.returncode == 0, result.stderr
    assert sorted(result.stdout.splitlines()) == [f"node{number} none 42" for number in range(1, 5)]


def test_run_recovers_from_kills_and_commands_report_it(submit: Submit, tmp_path: Path) -> None:
    end = tmp_path / "end"
    job = submit("--replicas", "2", "--", "python", str(PROGRAMS / "until.py"), str(end))
    job.until(Kind.PROGRESSED, 0)
    job.until(Kind.PROGRESSED, 1)
    job.kill_rank(1)
    job.until(Kind.PROGRESSED, 1, lambda event: event.data["attempt"] == 2)
    job.wait_until(lambda: attempts(job) == [1, 2], what="status shows the second attempt")
    job.kill_agent(0)
    job.until(Kind.PROGRESSED, 0, lambda event: event.data["attempt"] == 2)
    end.touch()
    job.finish(0)
    assert [event.data["rung"] for event in job.events(Kind.RANKS_STARTED, 1)] == ["", "in place"]
    assert [event.data["step"] for event in job.events(Kind.STEP_LAUNCHED, 0)] == [1, 2]
    assert "incidents: 2" in job.slurm_ft("report", str(job.run))
    assert "DONE:0" in job.slurm_ft("list", "--runs", str(job.run.parent))


def test_a_cancelled_run_leaves_slurm(devcluster: DevCluster, submit: Submit) -> None:
    job = submit("--replicas", "1", "--", *ENDLESS)
    job.until(Kind.PROGRESSED, 0)
    job_id = job.events(Kind.RUN_STARTED)[0].data["job_id"]
    job.slurm_ft("cancel", str(job.run))
    job.output()
    assert job.process.returncode != 0

    def state() -> str:
        argv = ["squeue", "--noheader", "--states=all", f"--jobs={job_id}", "--Format=state:|"]
        return subprocess.run(argv, env=job.environ, capture_output=True, text=True, timeout=30).stdout.strip("|\n ")

    wait_until(lambda: state() in ("CANCELLED", "FAILED"), 30, "the job has ended")


def test_stepmgr_job_steps_are_listed_and_the_run_warns(
    needs_stepmgr: None, slurm_root: str, short_folder: Path, tmp_path: Path
) -> None:
    with DevCluster(hosts=2, folder=short_folder, die_with=os.getpid(), slurm_root=slurm_root, stepmgr=True) as cluster:
        end = tmp_path / "end"
        job = Job(cluster, tmp_path, "--replicas", "2", "--", "python", str(PROGRAMS / "until.py"), str(end))
        job.until(Kind.PROGRESSED, 0)
        job.until(Kind.PROGRESSED, 1)
        job_id = job.events(Kind.RUN_STARTED)[0].data["job_id"]
        steps = SlurmClient(environ=cluster.environ).steps(job_id)
        job.kill_agent(1)
        job.until(Kind.PROGRESSED, 1, lambda event: event.data["attempt"] == 2)
        end.touch()
        job.finish(0)
    assert isinstance(steps, list) and {"sft-r0-s1", "sft-r1-s1"} <= {step.name for step in steps}
    log = next((tmp_path / "runs" / ".submitit").glob(f"{job_id}_*log.err")).read_text()
    assert "managed by the job's first node" in log and "losing that node ends the run" in log
