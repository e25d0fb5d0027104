"""Runs the check of several nodes on the devcluster."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.jobs import SLURM_FT
from tests.support.waiting import STARTUP


def check(cluster: DevCluster, folder: Path, *options: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Runs `slurm-ft check --hosts` in a job of three nodes."""
    environ = {**cluster.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", **variables}
    argv = ["salloc", "-Q", "-N3", "-w", "node[1-3]", SLURM_FT, "check", "--hosts", "--shared", str(folder), *options]
    return subprocess.run(argv, env=environ, capture_output=True, text=True, timeout=STARTUP)
