"""Rehearses the trainings of scripts/dev/gpu_check, so that they work when a real GPU is at hand."""

import subprocess

import pytest

from tests.gpus.native.gpu_check_script import SCRIPT, rows
from tests.processes.local.running import environment


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("name", "count"),
    [
        pytest.param("job: per-step", 1, marks=pytest.mark.cluster),
        ("faults: aborts", 3),
        ("faults: gpu errors", 2),
        ("faults: keep with fsdp", 2),
        ("price: titan 1b", 3),
        ("price: ddp 124m", 5),
        ("transfer", 3),
        ("recovery: a replica", 3),
        ("recovery: all ranks", 2),
    ],
)
def test_part_passes(rig, name, count):
    command = ["python", SCRIPT, "--rehearse", f"--only=^{name}$", "--timeout=1000"]
    environ = rig.environ(environment()) | {"GPU_PLATFORM": "host"}  # the rig has no driver for the native library
    completed = subprocess.run(command, cwd=rig.folder, env=environ, capture_output=True, text=True)
    results = [result for result, _ in rows(completed.stdout).values()]
    assert results == ["passed"] * count, completed.stdout + completed.stderr
    assert completed.returncode == 0
