"""A real Slurm drains the head's node of a running training."""

import json
import subprocess

import pytest

from slurm_ft.core.events import Kind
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
