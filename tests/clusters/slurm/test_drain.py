"""A real Slurm drains a node or a GPU of a running training."""

import json
import subprocess

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.slurm.client import SlurmClient
from tests.clusters.slurm.jobs import PROGRAMS

PROGRAM = ("--standby=off", "--", "python", str(PROGRAMS / "moves.py"))


@pytest.mark.compares
def test_a_drained_node_is_vacated_and_no_update_is_lost_or_repeated(submit, tmp_path):
    job = submit("--replicas=1", "--nodes-per-replica=2", "--spares=1", "--timeout=drain=1", *PROGRAM, str(tmp_path))
    job.until(Kind.PROGRESSED, 0)
    started = job.events(Kind.RUN_STARTED)[0].data
    node = started["head_host"]

    def update(*settings):
        subprocess.run(["scontrol", "update", f"NodeName={node}", *settings], env=job.environ, check=True, timeout=30)

    update("State=DRAIN", "Reason=fan | noise")
    try:
        job.until(Kind.MOVE_ENDED, 0)
    finally:
        update("State=RESUME")
    job.until(Kind.HOST_RESUMED, None)
    job.slurm_ft("stop", str(job.run))
    job.finish(143)
    report = json.loads(job.slurm_ft("report", str(job.run), "--json"))
    [move] = report["moves"]
    assert (move["spares"], move["why"]) == (started["spares"], f"Slurm drains {node} (fan | noise)")
    assert (report["incidents"], report["run"]["restarts"]) == ([], 0)

    updates = (tmp_path / "updates").read_text().splitlines()
    reference = tmp_path / "reference"
    assert len(updates) > move["step"]
    reference.mkdir()
    (reference / "last").write_text(str(len(updates)))
    submit("--replicas=1", "--ranks-per-node=2", *PROGRAM, str(reference), folder="reference").finish()
    assert updates == (reference / "updates").read_text().splitlines()


def test_only_the_jobs_own_drained_gpus_are_avoided(devcluster, submit, tmp_path):
    if SlurmClient(environ=devcluster.environ).version() < (26, 11):
        pytest.skip("Slurm drains single GPUs from 26.11 on; select it with --slurm-root")
    job = submit("--replicas=1", "--gpus-per-node=2", "--spares=2", "--timeout=drain=1", *PROGRAM, str(tmp_path))
    job.until(Kind.PROGRESSED, 0)
    started = job.events(Kind.RUN_STARTED)[0].data
    node = started["head_host"]
    bad_spare, good_spare = started["spares"]

    def update(hosts, index, *settings):
        argv = ["scontrol", "update", "TresName=gres/gpu", f"NodeName={hosts}", f"Index={index}", *settings]
        subprocess.run(argv, env=job.environ, check=True, timeout=30)

    try:
        # The job holds the GPUs 0 and 1. The check that finds the second drain has seen the first too.
        update(f"{node},{good_spare}", 3, "Action=Drain", "Reason=unused")
        update(bad_spare, 0, "Action=Drain", "Reason=hot")
        job.until(Kind.HOST_DRAINED, None)
        update(node, 1, "Action=Drain", "Reason=ECC errors")
        job.until(Kind.MOVE_ENDED, 0)
    finally:
        update(",".join(devcluster.hosts), "ALL", "Action=Resume")
    job.wait_until(lambda: len(job.events(Kind.HOST_RESUMED)) == 2, "both nodes are resumed")
    job.slurm_ft("stop", str(job.run))
    job.finish(143)
    drained = [(event.data["host"], event.data["why"]) for event in job.events(Kind.HOST_DRAINED)]
    assert drained == [(bad_spare, "GPU 0: hot"), (node, "GPU 1: ECC errors")]
    report = json.loads(job.slurm_ft("report", str(job.run), "--json"))
    [move] = report["moves"]
    assert (move["spares"], move["why"]) == ([good_spare], f"Slurm drains {node} (GPU 1: ECC errors)")
    assert (report["incidents"], report["run"]["restarts"]) == ([], 0)
