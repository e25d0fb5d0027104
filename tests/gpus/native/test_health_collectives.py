"""The intra-node collective health check, on fake GPUs of which one is slow or produces wrong results."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft.health.collectives import AllReduceResult, find_faulty_gpus, neighbor_rounds
from tests.gpus.native import toolchain

GPUS = [f"0000:c{number}:00.0" for number in range(4)]
SLURM_FT = str(Path(sys.executable).with_name("slurm-ft"))
# Fake GPUs reduce on the CPU. On a busy machine, 16 MiB take a healthy one as long as the slow one sleeps.
WITH_SMALL_BUFFERS = """
from functools import partial
from slurm_ft.cli import main
from slurm_ft.health import collectives
collectives.run_all_reduces = partial(collectives.run_all_reduces, size=4096)
collectives.MIN_DIFFERENCE = 0.15  # half of that sleep, and far more than the scheduler's delays
main()
"""


@pytest.mark.parametrize(
    ("settings", "fault"),
    [
        ({}, ""),
        ({"FAKE_NCCL_WRONG": 1}, f"GPU {GPUS[1]} produces wrong all-reduce results"),
        ({"FAKE_NCCL_SLOW": 2}, f"GPU {GPUS[2]} is slow: an all-reduce with it takes "),
        ({"FAKE_NCCL_WRONG": 1, "FAKE_GPUS": 2}, f"GPU {GPUS[0]} or GPU {GPUS[1]} produces wrong all-reduce results"),
        ({"FAKE_NCCL_FAIL": "AllReduce"}, "the all-reduce across 4 GPUs failed: rocm: "),
    ],
    ids=["all healthy", "one produces wrong all-reduce results", "one is slow", "one of two", "the library fails"],
)
def test_faulty_gpu_is_named(settings: dict[str, object], fault: str) -> None:
    environ = toolchain.fake_environ("rocm", **{"GPU_PLATFORM": "rocm", "FAKE_GPUS": 4, **settings})
    program = [sys.executable, "-c", WITH_SMALL_BUFFERS] if "FAKE_NCCL_SLOW" in settings else [SLURM_FT]
    command = [*program, "check", "--collectives", "--gpus", "4"]
    completed = subprocess.run(command, env={**os.environ, **environ}, capture_output=True, text=True, timeout=60)
    lines = [line for line in completed.stdout.splitlines() if line]
    assert len(lines) == bool(fault) == completed.returncode, completed.stdout + completed.stderr
    assert not fault or lines[0].startswith(f"ERROR: {fault}")
    assert "slow" not in fault or not any(value.isdigit() for value in lines[0].split()), "the text must be stable"


def test_node_without_gpus_is_healthy_unless_gpus_are_expected() -> None:
    environ = {**os.environ, "SLURM_FT_NATIVE_LIB": str(toolchain.library("host").parent), "GPU_PLATFORM": "host"}
    for gpus, message in (("0", ""), ("4", "ERROR: cannot test the GPUs: ")):
        command = [SLURM_FT, "check", "--collectives", "--gpus", gpus]
        output = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=60).stdout
        assert output.startswith(message) and bool(output) == bool(message)


@pytest.mark.parametrize("count", [1, 2, 3, 4, 5, 8])
def test_each_neighbor_pair_is_tested_once_without_overlap(count: int) -> None:
    rounds = list(neighbor_rounds(count))
    tested = [frozenset(pair) for pairs in rounds for pair in pairs]
    assert len(tested) == len(set(tested)) == (count if count > 2 else 0)
    for pairs in rounds:
        busy = [gpu for pair in pairs for gpu in pair]
        assert len(busy) == len(set(busy))


def test_two_faulty_gpus_are_reported_separately() -> None:
    pairs = [frozenset(pair) for pairs in neighbor_rounds(5) for pair in pairs]
    sums = [
        AllReduceResult(frozenset(range(5)), False, 1.0),
        *(AllReduceResult(pair, not pair & {1, 2}, 1.0) for pair in pairs),
    ]
    assert find_faulty_gpus(sums, "abcde") == [f"GPU {name} produces wrong all-reduce results" for name in "bc"]
