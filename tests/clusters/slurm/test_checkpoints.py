"""Periodic checkpoints on a real Slurm."""

import subprocess

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.train import last_save
from tests.clusters.slurm.jobs import queue, sessions
from tests.clusters.slurm.ledger import program
from tests.support.waiting import wait_until


@pytest.mark.compares
def test_killed_job_resumes_from_its_periodic_checkpoint(devcluster, submit, tmp_path):
    arguments = ("--replicas=1", "--save-every=10", "--keep-saves=1", "--", *program(tmp_path, 25))
    job = submit(*arguments)
    job.until(Kind.CHECKPOINT_ENDED, 0, lambda event: event.data["step"] == 20)
    job.wait_until(lambda: not (tmp_path / "ckpt-0-10").exists())
    subprocess.run(["scancel", "--signal=KILL", sessions(job)[0]], env=job.environ, check=True, timeout=30)
    wait_until(lambda: not queue(devcluster), 60)
    last = last_save(job.run)
    assert last.step >= 20

    (tmp_path / "ledger").unlink()
    (tmp_path / "go").touch()
    assert f"last checkpoint (training step {last.step}): {last.path}" in submit(*arguments).finish(0)
    assert (tmp_path / "ledger").read_text().split()[2] == str(last.step + 1)
