"""Runs commands on the CUDA rig of scripts/dev/cuda_rig."""

import os
import subprocess
from pathlib import Path

from cuda_rig import findings, machine

from tests.support.plugins.warm import client as warm_zygotes
from tests.support.waiting import STARTUP

ROOT = Path(__file__).parents[3]
LAGGING = {"RIG_KERNEL_US": "500", "RIG_COPY_RATE": "5000000"}
"""A snapshot's copies begin during the next forward pass, and are still running when its update is due."""
STRICT = {"RIG_QUEUES": "1", "RIG_COPY_RATE": "20000000"}
"""Ranks deadlock if they launch collectives in different orders, and a copy to the host that nobody awaits is late."""


class Rig:
    """`variables` activate the rig. A test may add its settings, such as RIG_KERNEL_US."""

    def __init__(self, variables, folder):
        self.folder = folder
        self.log = folder / "findings.log"
        self.variables = variables | {findings.VARIABLE: str(self.log)}

    def environ(self, base=os.environ):
        environ = machine.without_real_gpus(base) | self.variables
        environ.pop(warm_zygotes.VARIABLE, None)  # those have imported another torch
        return environ

    def host(self, run):
        """Makes a local `Run` start on the rig, with the settings so far."""
        run.environment = self.environ(run.environment)
        run.python = "python"
        run.slurm_ft = "slurm-ft"

    def call(self, *argv, code=0, base=os.environ):
        """Runs a command in the test's folder, and returns its output."""
        result = subprocess.run(
            argv,
            env=self.environ(base),
            cwd=self.folder,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            timeout=3 * STARTUP,
        )
        assert result.returncode == code, result.stdout
        return result.stdout

    def take_findings(self):
        """Returns the gaps and violations since the last call."""
        logged = findings.read(self.log)
        self.log.unlink(missing_ok=True)
        return logged
