"""The reference experiment with short intervals: an abort, a lost node, the time limit and a resume."""

import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from slurm_ft.testing import devcluster_network
from tests.gpus.emulated.environment import emulated_gpu

REHEARSAL = Path(__file__).parents[3] / "scripts" / "experiments" / "rehearsal"
SCALED = "--replicas 3 --step 0.7 --sync-steps 14 --startup 3 --compilation 4 --faults 1 --then node --every 18"


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.compares
def test_no_healthy_replica_loses_an_interval(slurm_programs):
    if reason := devcluster_network.unavailable_reason():
        pytest.skip(reason)
    emulated_gpu("rocm")  # or skip
    parent = Path(tempfile.mkdtemp(prefix="sft-", dir="/tmp"))
    command = [sys.executable, REHEARSAL, parent / "r", *SCALED.split(), "--quiet-intervals=4"]
    done = subprocess.run(command, capture_output=True, text=True)
    # The exit code also judges times, which depend on the load.
    assert done.stdout, done.stderr + (parent / "r" / "submit.log").read_text()
    result = json.loads(done.stdout)
    assert (result["faults"], result["healthy_intervals_lost"], result["replicas_equal"]) == (2, 0, True)
    assert result["resumed_at_step"] == result["stopped_at_step"] > 0
    assert result["tokens"]["report"] == result["tokens"]["ranks"] > 0
    assert not result["unplanned_restarts"]
    shutil.rmtree(parent)
