"""Runs scripts/dev/gpu_check on fake devices, to catch bugs in the script before it reaches real GPUs."""

import re
from pathlib import Path

import pytest

from tests.gpus.emulated.environment import emulated_gpu
from tests.gpus.native import toolchain
from tests.gpus.native.gpu_check_script import gpu_check, rows

KILLED_RANK = "state of a killed rank"
NEEDS_MORE = {
    "memory has a holder in the probes": "the probes see no process",
}


@pytest.mark.parametrize(
    ("platform", "only", "count"),
    [
        ("rocm", "^(memory|all reduce|abort|a peer|split)", 8),
        pytest.param("rocm", "^(memory|all reduce|abort|a peer|split|state|health)", 10, marks=pytest.mark.long),
        # The part "ddp" compares step times, which load from other tests would distort.
        pytest.param("cuda", "^memory|^ddp", 5, marks=[pytest.mark.long, pytest.mark.serial]),
    ],
)
def test_every_check_runs_and_is_reported(platform: str, only: str, count: int, tmp_path: Path) -> None:
    """The stream-ordered flag needs kernels that run asynchronously, which the emulated GPU lacks."""
    environ = emulated_gpu(platform, driver=True)
    completed = gpu_check(tmp_path, environ, "--only", only, "--timeout=400")
    table = rows(completed.stdout)
    assert completed.returncode == 0, completed.stdout + completed.stderr
    assert (tmp_path / "gpu_check.md").read_text() == completed.stdout
    assert len(table) == count
    for name, (result, message) in table.items():
        if name in NEEDS_MORE:
            assert result == "needs hardware" and NEEDS_MORE[name] in message, (name, message)
        else:
            assert result == "passed", (name, message)
    assert platform == "cuda" or "shrink: rocm: the operation timed out" in table["a peer is killed"][1]
    assert not re.search(only, KILLED_RANK) or "bitwise equal" in table[KILLED_RANK][1]
    assert f"{platform} device 0 at 0000:c0:00.0: Fake GPU 0" in completed.stdout


def test_memory_that_the_runtime_takes_is_no_leak(tmp_path: Path) -> None:
    completed = gpu_check(tmp_path, toolchain.fake_environ("rocm", GPU_PLATFORM="rocm"), "--only", "given back")
    assert rows(completed.stdout)["memory is given back"][0] == "passed", completed.stdout


def test_further_run_keeps_the_earlier_rows(tmp_path: Path) -> None:
    environ = toolchain.fake_environ("rocm", GPU_PLATFORM="rocm")
    for name in ("given back", "dma buf"):
        gpu_check(tmp_path, environ, "--only", name)
    assert list(rows((tmp_path / "gpu_check.md").read_text())) == ["memory is given back", "memory has a dma buf"]


def test_failed_check_does_not_stop_the_others(tmp_path: Path) -> None:
    environ = toolchain.fake_environ("rocm", GPU_PLATFORM="rocm", FAKE_FAIL="memImport:1")
    completed = gpu_check(tmp_path, environ, "--only", "^memory")
    assert completed.returncode == 1
    table = rows(completed.stdout)
    result, message = table["memory outlives kill 9"]
    assert result == "failed" and "hipMemImportFromShareableHandle: made to fail" in message
    assert table["memory has a dma buf"][0] == "passed"


def test_nccl_init_failure_is_reported(tmp_path: Path) -> None:
    environ = toolchain.fake_environ("rocm", GPU_PLATFORM="rocm", FAKE_NCCL_FAIL="InitRankConfig")
    completed = gpu_check(tmp_path, environ, "--only", "split")
    assert completed.returncode == 1 and rows(completed.stdout)["split"][0] == "failed"


def test_checks_need_hardware_without_a_gpu(tmp_path: Path) -> None:
    environ = {"SLURM_FT_NATIVE_LIB": str(toolchain.library("host").parent), "GPU_PLATFORM": "host"}
    completed = gpu_check(tmp_path, environ, "--only", "^memory")
    assert completed.returncode == 2, completed.stdout
    assert {result for result, _ in rows(completed.stdout).values()} == {"needs hardware"}
    assert "native platform: host" in completed.stdout and "error: no GPU" in completed.stderr
