"""The checks that people run first on real GPUs pass on a healthy node."""

import os
import subprocess

import pytest

from tests.native.gpu_check_script import gpu_check, rows
from tests.waiting import STARTUP

pytestmark = [pytest.mark.real_rocm, pytest.mark.compares]

PARTS_WITHOUT_TORCH = {
    "memory outlives kill 9": "passed",
    "memory is given back": "passed",
    "memory has a dma buf": "passed",
    "memory has a holder in the probes": "needs hardware",  # the stand-in lists no processes
    "all reduce": "passed",
    "abort of a stuck collective": "passed",
    "a peer is killed": "passed",
    "split": "passed",
}


def test_gpu_check(tmp_path):
    # More than the 16 MiB that `memory is given back` tolerates.
    options = ("--mib", "32", "--only", "|".join(PARTS_WITHOUT_TORCH))
    completed = gpu_check(tmp_path, {"ROCR_VISIBLE_DEVICES": "0,1,2"}, *options)
    print(completed.stdout, completed.stderr)
    assert {name: result for name, (result, _) in rows(completed.stdout).items()} == PARTS_WITHOUT_TORCH
    assert completed.returncode == 0


def test_collectives_check_with_slurms_duplicate_masks():
    masks = {"ROCR_VISIBLE_DEVICES": "2,3", "CUDA_VISIBLE_DEVICES": "2,3"}
    command = ["slurm-ft", "check", "--collectives", "--native", "-v"]
    completed = subprocess.run(command, env=os.environ | masks, stdout=subprocess.PIPE, text=True, timeout=STARTUP)
    print(completed.stdout)
    assert completed.returncode == 0
    assert "rocm device 0 at 0000:30:00.0: AMD Instinct MI300X" in completed.stdout
    assert f"rocm driver: {os.environ['ROCM_PATH']}/lib/libamdhip64.so.7" in completed.stdout
    assert f"rocm collectives: {os.environ['ROCM_PATH']}/lib/librccl.so.1" in completed.stdout
