"""One replica of several nodes on a real Slurm: a bad GPU, and the loss of the head node."""

import os
import signal
import subprocess

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.keeper.neighbors import KeeperRegistry
from slurm_ft.run_folder.paths import RunPaths
from tests.clusters.slurm.jobs import PROGRAMS
from tests.processes.local.stand_ins import SHARDED

SHAPE = ("--replicas", "1", "--nodes-per-replica", "2", "--spares", "1")
BAD_GPU = """
if [ "$SLURM_FT_ATTEMPT.$RANK" = 1.1 ]; then echo 'CUDA error: uncorrectable ECC error encountered'; exit 1; fi
exec python "$0" 100000
"""


def test_a_node_with_a_bad_gpu_is_replaced_and_excluded_from_the_requeued_job(submit):
    job = submit(*SHAPE, "--", "sh", "-c", BAD_GPU, str(PROGRAMS / "steps.py"))
    job.until(Kind.PROGRESSED, 0, lambda e: e.data["attempt"] == 2)
    first = job.events(Kind.RUN_STARTED)[0].data
    bad = first["replicas"][0][1]
    assert job.events(Kind.HOST_REPLACED)[0].data["bad"] == bad
    subprocess.run(["scancel", "--batch", "--signal=USR2", first["job_id"]], env=job.environ, check=True, timeout=30)
    second = job.until(Kind.RUN_STARTED, None, lambda e: e.data["restart"] == 1).data
    assert bad not in second["replicas"][0] + second["spares"]
    assert (second["bad_hosts"], second["trained"]) == ([bad], True)
    job.slurm_ft("stop", str(job.run))
    job.finish(143)


@pytest.mark.long
@pytest.mark.usefixtures("impatient_cluster")
def test_it_survives_the_loss_of_the_head_node_that_slurm_notices_first(devcluster, submit):
    job = submit(*SHAPE, "--", "python", str(PROGRAMS / "steps.py"), "100000")
    job.until(Kind.PROGRESSED, 0)
    dead = job.events(Kind.RUN_STARTED)[0].data["head_host"]
    devcluster.kill_host(dead)
    try:
        down = ["scontrol", "update", f"NodeName={dead}", "State=DOWN", "Reason=Not responding"]
        subprocess.run(down, env=job.environ, check=True, timeout=30)
        job.until(Kind.PROGRESSED, 0, lambda e: e.data["attempt"] == 2)
        assert [event.data["bad"] for event in job.events(Kind.HOST_REPLACED)] == [dead]
        job.slurm_ft("stop", str(job.run))
        job.finish(143)
    finally:
        devcluster.revive_host(dead)


@pytest.mark.long
@pytest.mark.usefixtures("impatient_cluster")
@pytest.mark.compares
def test_keepers_on_demand_restore_the_shard_of_a_lost_node(devcluster, submit, tmp_path):
    job = submit(*SHAPE, "--standby=off", "--", "python", SHARDED, str(tmp_path))
    job.until(Kind.PROGRESSED, 0)
    paths = RunPaths(job.run)
    registry = KeeperRegistry(paths)
    started = job.events(Kind.RUN_STARTED)[0].data
    survivor, dead = started["replicas"][0]
    assert job.wait_until(lambda: registry.locate_copy("0-1.snapshot.0")[1]) == survivor
    os.kill(job.events(Kind.CONTROLLER_STARTED)[0].data["pid"], signal.SIGKILL)
    job.until(Kind.ADOPTED, None)
    devcluster.kill_host(dead)
    try:
        job.until(Kind.PROGRESSED, 0, lambda e: e.data["attempt"] == 2)
        (tmp_path / "finish").touch()
        job.finish(0)
    finally:
        devcluster.revive_host(dead)
    assert "shard 0 from here" in paths.rank_log(0, 2, 0).read_text()
    assert f"shard 1 from {survivor}" in paths.rank_log(0, 2, 1).read_text()
    assert [event.data["what"] for event in job.events(Kind.KEEPER)] == ["started"]
