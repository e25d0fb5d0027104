"""Slurm lets the survivors of a failed agent or node finish their just-in-time checkpoint."""

import os
import signal
import subprocess

import pytest

from slurm_ft.core.events import Kind
from tests.clusters.slurm.jobs import PROGRAMS
from tests.processes.local.jit_writes import WRITER, release, results

SHAPE = ("--replicas=1", "--nodes-per-replica=2", "--spares=1", "--standby=off", "--timeout=kill=0.1")


def second_agent(job):
    return [event.data for event in job.events(Kind.AGENT_JOINED) if event.data["index"] == 1][-1]


@pytest.mark.usefixtures("impatient_cluster")
@pytest.mark.compares
def test_survivors_of_an_agent_and_of_a_node_finish_writing(devcluster, submit, tmp_path):
    job = submit(*SHAPE, "--", "python", WRITER, str(tmp_path))

    def trains(attempt):
        job.until(Kind.PROGRESSED, 0, lambda event: event.data["attempt"] == attempt)
        job.wait_until(lambda: len(list(tmp_path.glob(f"pid-0-{attempt}-*"))) == 2)

    trains(1)
    os.kill(second_agent(job)["agent_pid"], signal.SIGKILL)
    release(job, tmp_path, 1, 0)
    trains(2)
    assert not job.events(Kind.HOST_REPLACED)
    dead = second_agent(job)["host"]
    devcluster.kill_host(dead)
    try:
        down = ["scontrol", "update", f"NodeName={dead}", "State=DOWN", "Reason=Not responding"]
        subprocess.run(down, env=job.environ, check=True, timeout=30)
        release(job, tmp_path, 2, 0, packets=20)
        trains(3)
        assert results(job) == [(1, 5), (2, 10)]
        (tmp_path / "finish").touch()
        job.finish(0)
    finally:
        devcluster.revive_host(dead)


def test_without_armed_ranks_a_failed_agent_ends_its_job_step(submit):
    job = submit(*SHAPE, "--timeout=agent=1h", "--", "python", str(PROGRAMS / "steps.py"), "100000")
    job.until(Kind.PROGRESSED, 0)
    agent = second_agent(job)
    os.kill(agent["agent_pid"], signal.SIGKILL)
    job.until(Kind.PROGRESSED, 0, lambda event: event.data["attempt"] == 2)
    assert f"{agent['host']}: task 1: Killed" in job.events(Kind.STEP_EXITED)[0].data["what"]
    (job.run / "stop").touch()
    job.finish(143)
