"""The checks that people run first on real GPUs pass on a healthy node, and end on one that hangs."""

import itertools
import os
import subprocess

import pytest

from slurm_ft.health import collectives
from slurm_ft.native import Communicator, TimedOut, load, unique_id
from tests.gpus.native.gpu_check_script import gpu_check, rows
from tests.gpus.native.groups import Ranks
from tests.support.waiting import STARTUP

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


def check_while_rank_1_hangs(rank, pipe):
    def all_reduce(communicator, *regions, real=Communicator.all_reduce):
        if next(calls) > 0:  # the first one connects the ranks
            collectives.TIMEOUT = 1.0
            if rank == 1:
                pipe.recv()
        real(communicator, *regions)

    calls = itertools.count()
    Communicator.all_reduce = all_reduce
    library = load("rocm")
    if rank == 0:
        pipe.send(unique_id(library))
    with pytest.raises(TimedOut):
        collectives.run_all_reduces(library, pipe.recv(), rank, 2, size=4096)
    pipe.send("timed out")


def test_stuck_all_reduce_times_out():
    with Ranks(2, check_while_rank_1_hangs) as ranks:
        group = ranks.receive(0)
        for rank in range(2):
            ranks.send(rank, group)
        assert ranks.receive(0) == "timed out"
