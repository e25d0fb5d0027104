"""`slurm-ft check --training` on the rig. Its part `zero` would need DeepSpeed's compiled kernels."""

import json
import subprocess

import pytest

from slurm_ft.training_check import PART_NAMES
from tests.processes.local.running import environment


@pytest.mark.compares
@pytest.mark.parametrize("name", [name for name in PART_NAMES if name != "zero"])
def test_part_passes(rig, name):
    command = ["slurm-ft", "check", "--training", "--gpus=2", f"--only={name}", "--json"]
    result = subprocess.run(command, cwd=rig.folder, env=rig.environ(environment()), capture_output=True, text=True)
    assert result.stdout, result.stderr
    [part] = json.loads(result.stdout)["training"]["parts"]
    assert [problem for problem in part["problems"] if problem["kind"] != "speed"] == []  # the machine may be busy
    assert part["figures"]["is_bitwise_equal"]
