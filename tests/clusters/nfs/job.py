"""A job on an `NfsCluster`, whose program trains as far as the test allows (programs/gate.py)."""

import os
from pathlib import Path

from slurm_ft.core.events import Kind
from slurm_ft.util.files import write_atomic
from tests.clusters.slurm.batch_run import BatchRun

PROGRAMS = Path(__file__).with_name("programs")
SCRIPT = """#!/bin/bash
#SBATCH --nodes={nodes} --ntasks-per-node=1 --exclusive --time=60 --output=job.log
#SBATCH --no-kill --requeue --open-mode=append --signal=B:USR2@120
exec slurm-ft run --run-dir run {arguments}
"""


class GatedJob(BatchRun):
    """Its run folder is `run` in the shared directory. Its two workers, ranks or replicas, record `steps-0` and
    `steps-1`."""

    def __init__(self, cluster, gate_folder):
        super().__init__(cluster.shared / "run")
        self.cluster = cluster
        self.shared = cluster.shared
        self.gate_folder = gate_folder
        gate_folder.mkdir()
        self.allow(0)

    def call(self, *command):
        """Runs a command on the login node, with the variables that the programs need."""
        directories = [PROGRAMS, os.environ.get("PYTHONPATH")]
        python_path = os.pathsep.join(str(directory) for directory in directories if directory)
        return self.cluster.call("env", f"GATE_FOLDER={self.gate_folder}", f"PYTHONPATH={python_path}", *command)

    def submit(self, nodes, arguments):
        (self.shared / "job.sbatch").write_text(SCRIPT.format(nodes=nodes, arguments=arguments))
        self.call("sbatch", "job.sbatch")

    def recorded(self, name):
        path = self.gate_folder / name
        return [int(line) for line in path.read_text().split()] if path.exists() else []

    def allow(self, step):
        write_atomic(self.gate_folder / "limit", str(step))

    def is_at(self, step):
        return all(self.recorded(f"steps-{worker}")[-1:] == [step] for worker in (0, 1))

    def train_to(self, step):
        self.allow(step)
        self.wait_until(lambda: self.is_at(step), f"step {step}")

    def lose_head(self):
        self.cluster.kill_host(self.events(Kind.RUN_STARTED)[-1].data["head_host"])

    def warn_of_time_limit(self):
        self.call("scancel", "--batch", "--signal=USR2", self.events(Kind.RUN_STARTED)[-1].data["job_id"])

    def finish(self, last_step):
        self.allow(last_step)
        self.wait_until(self.exited, "the run ends")
