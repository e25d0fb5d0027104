"""The reference experiment at a tenth of its step time: a killed rank, a lost node, the time limit and a resume."""

import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from slurm_ft.testing import devcluster_network

REHEARSAL = Path(__file__).parents[2] / "scripts" / "experiments" / "rehearsal"
SCALED = "--replicas 3 --step 0.5 --sync-steps 14 --compilation 4 --transfer 2 --faults 2 --every 18"


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.compares
def test_no_healthy_replica_loses_an_interval(slurm_programs):
    if reason := devcluster_network.unavailable_reason():
        pytest.skip(reason)
    parent = Path(tempfile.mkdtemp(prefix="sft-", dir="/tmp"))
    command = [sys.executable, REHEARSAL, parent / "r", *SCALED.split(), "--quiet-intervals=1", "--signal"]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr + (parent / "r" / "submit.log").read_text()
    result = json.loads(done.stdout)
    assert (result["faults"], result["healthy_intervals_lost"], result["replicas_equal"]) == (2, 0, True)
    assert result["resumed_at_step"] == result["stopped_at_step"] > 0
    shutil.rmtree(parent)
