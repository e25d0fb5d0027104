"""After `module load`, a rank runs in the user's Python, which has none of slurm-ft's dependencies."""

import subprocess
import sys

PROGRAM = """
import sys
sys.modules.update(dict.fromkeys(["click", "cloudpickle", "submitit", "torchft", "xxhash", "zmq"]))
import slurm_ft.train.kept, slurm_ft.train.single_replica.adapters.protector
"""


def test_one_replica_needs_only_torch():
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=120)
    assert result.returncode == 0, result.stderr
