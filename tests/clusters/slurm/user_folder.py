"""Runs a user's commands against the devcluster, from a working directory."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

from slurm_ft.testing.devcluster import DevCluster
from tests.support.waiting import STARTUP


class Folder:
    """A user's working directory with a short dummy train.py."""

    def __init__(self, cluster: DevCluster, place: Path) -> None:
        self.place = place
        shutil.copy(Path(__file__).with_name("programs") / "steps.py", place / "train.py")
        (place / "pretrain_gpt.py").write_text("import sys\nassert '--exit-signal-handler' in sys.argv")
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.environ = {**cluster.environ, "PATH": path, "OMP_NUM_THREADS": "1"}

    def call(self, *argv: str, code: int = 0) -> str:
        result = subprocess.run(
            argv, env=self.environ, cwd=self.place, capture_output=True, text=True, errors="replace", timeout=STARTUP
        )
        job_logs = "\n".join(path.read_text(errors="replace") for path in self.place.glob("slurm-*.out"))
        assert result.returncode == code, result.stdout + result.stderr + job_logs
        return result.stdout + result.stderr
