"""Tests that need the real ROCr, HIP and RCCL. They are in no tier: scripts/dev/rocm_check runs them."""

import os
import tempfile
from pathlib import Path

import pytest

from slurm_ft.testing.devcluster import DevCluster
from tests.gpus.native import toolchain

collect_ignore_glob = [] if toolchain.REAL_ROCM else ["test_*.py"]

TASK_PROLOG = '#!/bin/sh\necho "export NCCL_HOSTID=$SLURMD_NODENAME"\n'


@pytest.fixture(scope="session")
def devcluster():
    """Three nodes with two GPUs each. RCCL takes them for different machines, and connects them through sockets."""
    with tempfile.TemporaryDirectory(prefix="sft-", dir="/tmp") as parent:
        prolog = Path(parent, "prolog")
        prolog.write_text(TASK_PROLOG)
        prolog.chmod(0o755)
        options = {"hosts": 3, "gpus": 2, "node_timeout": 60, "extra_conf": f"TaskProlog={prolog}"}
        with DevCluster(folder=Path(parent, "c"), die_with=os.getpid(), **options) as cluster:
            yield cluster
