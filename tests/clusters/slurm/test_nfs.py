"""Faults of a cheap program whose nodes share their files through the model of NFS."""

import functools
import json
import shutil

import pytest

from slurm_ft.core.events import Kind
from tests.clusters.nfs.job import PROGRAMS, GatedJob

STEPS = 38
RIGHT_WEIGHT = functools.reduce(lambda weight, step: 2 * weight + step, range(STEPS + 1))
LOOP = f"-- python loop.py {STEPS} 10"
PATIENT = "--timeout head=120 --timeout agent=120"
"""For tests in which a loaded machine must not pass for a lost node."""
NEVER = 3600


@pytest.fixture
def job(nfs_cluster, tmp_path):
    shutil.copy(PROGRAMS / "loop.py", nfs_cluster.shared)
    (nfs_cluster.shared / "output").mkdir()  # if it were the missing name, any import would refresh it
    return GatedJob(nfs_cluster, tmp_path / "gate")


def train_past_two_checkpoints(job):
    """Leaves the ranks at step 25, with the checkpoints of steps 10 and 20."""
    for step in (10, 20):
        job.train_to(step + 5)
        job.wait_until(functools.partial(has_saved, job, step), f"the checkpoint of step {step}")


def has_saved(job, step):
    listing = job.shared / "run" / "saved.json"
    return listing.exists() and any(save["step"] == step for save in json.loads(listing.read_text())["saves"])


def finish_after_resume(job, step):
    """Checks that both ranks resume from `step`, and end with the weight of an undisturbed training."""
    job.wait_until(lambda: all(len(job.recorded(f"starts-{rank}")) > 1 for rank in (0, 1)), "the ranks restart")
    job.finish(STEPS)
    for rank in (0, 1):
        first_start, *restarts = job.recorded(f"starts-{rank}")
        assert (first_start, set(restarts)) == (0, {step})
        assert job.recorded(f"steps-{rank}") == [*range(1, 26), *range(step + 1, STEPS + 1)]
        assert int((job.shared / f"weight-{rank}").read_text()) == RIGHT_WEIGHT


@pytest.mark.compares
def test_all_ranks_resume_from_a_checkpoint_that_one_node_has_cached_as_missing(job):
    job.submit(2, f"{PATIENT} {LOOP}")
    train_past_two_checkpoints(job)
    job.call("slurm-ft", "inject", "run", "--replica=0", "--rank=1", "--kind=kill")
    finish_after_resume(job, 20)


@pytest.mark.compares
def test_new_head_does_not_wait_for_the_files_of_the_dead_one(job, nfs_cluster):
    job.submit(3, f"--spares 1 {LOOP}")
    train_past_two_checkpoints(job)
    (started,) = job.events(Kind.RUN_STARTED)
    job.lose_head()
    finish_after_resume(job, 20)
    assert [replaced.data["bad"] for replaced in job.events(Kind.HOST_REPLACED)] == [started.data["head_host"]]
    assert not nfs_cluster.nfs.delegation_waits()


@pytest.mark.compares
def test_requeued_job_resumes_from_the_step_at_which_it_stopped(job):
    job.submit(2, f"{PATIENT} {LOOP}")
    train_past_two_checkpoints(job)
    (job.gate_folder / "stop-at-25").touch()
    job.warn_of_time_limit()
    finish_after_resume(job, 25)
    assert len(job.events(Kind.RUN_ENDED)) == 2


@pytest.mark.parametrize("nfs_cluster", [{"write_back": NEVER}], indirect=True, ids=["no-write-back"])
def test_output_does_not_wait_for_the_server_and_outlives_its_node(job, nfs_cluster):
    """The kernel's periodic write-back is off, so only slurm-ft can bring a line to the server."""
    job.submit(2, f"{PATIENT} -- python loop.py 1000 1000")
    job.train_to(5)
    with nfs_cluster.nfs.paused():
        job.train_to(100)
    job.train_to(105)
    lines = [f"rank 1 has made step {step}" for step in range(1, 106)]
    (log,) = job.shared.glob("run/replicas/0/attempt_1/1.log")
    job.wait_until(lambda: f"{lines[-1]}\n" in log.read_text(), "the last line is on the server", seconds=60)
    nfs_cluster.kill_host(job.events(Kind.RUN_STARTED)[0].data["replicas"][0][1])
    shown = job.call("slurm-ft", "logs", "run", "0/1")
    assert [line for line in shown.splitlines() if "has made step" in line] == lines
