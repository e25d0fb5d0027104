"""Starts a cluster with two partitions, and a job that the higher partition can preempt."""

import contextlib
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.batch_run import BatchRun

CONF = """\
PreemptType=preempt/partition_prio
PreemptMode={mode}
{parameters}
PartitionName=low Nodes=ALL PriorityTier=1 GraceTime={grace} State=UP
PartitionName=high Nodes=ALL PriorityTier=10 PreemptMode=OFF State=UP
"""
SEND_USER_SIGNAL = "SlurmctldParameters=preempt_send_user_signal"
"""Slurm 22.05's name for PreemptParameters=send_user_signal, which later releases still accept."""
SCRIPT = """\
#!/bin/bash
#SBATCH --nodes=2 --ntasks-per-node=1 --exclusive --time=1:00:00 --partition=low --output=job.log
#SBATCH --no-kill --requeue --open-mode=append --signal={signal}
exec slurm-ft run --run-dir run {arguments}
"""


class PreemptibleJob(BatchRun):
    """The manual's sbatch script, on two nodes."""

    def __init__(self, cluster, folder, arguments, signal, environ):
        super().__init__(folder / "run")
        self.cluster = cluster
        self.folder = folder
        path = f"{Path(sys.executable).parent}:{cluster.environ['PATH']}"
        self.environ = {**cluster.environ, "PATH": path, "OMP_NUM_THREADS": "1", **environ}
        (folder / "job.sh").write_text(SCRIPT.format(signal=signal, arguments=shlex.join(map(str, arguments))))
        self.id = self.call("sbatch", "--parsable", "job.sh")

    def call(self, *command):
        result = subprocess.run(command, env=self.environ, cwd=self.folder, capture_output=True, text=True, timeout=300)
        return result.stdout.strip()

    def failures(self):
        return self.events(Kind.RANK_FAILED) + self.events(Kind.AGENT_LOST)

    def state(self):
        """Returns the job's state and its number of requeues."""
        return self.call("squeue", "-h", "--states=all", f"--jobs={self.id}", "--Format=state,restartcnt").split()

    def exited(self):
        return self.state()[0] in ("FAILED", "COMPLETED", "CANCELLED")

    def preempt(self):
        self.call("sbatch", "--partition=high", "--nodelist=node2", "--exclusive", "--output=/dev/null", "--wrap=true")

    def has_stopped(self):
        """Waits until the first session's job has left its nodes, and returns the run's last event."""
        self.wait_until(lambda: self.state()[0] in ("PENDING", "PREEMPTED", "CANCELLED", "FAILED", "COMPLETED"))
        (ended,) = self.events(Kind.RUN_ENDED)
        return ended

    def resume(self):
        """Waits until the requeued job has finished."""
        assert self.state() == ["PENDING", "1"]
        assert self.until(Kind.RUN_ENDED, count=2).data["code"] == 0
        assert not self.failures()


@pytest.fixture
def start(short_folder, slurm_root, tmp_path):
    with contextlib.ExitStack() as stack:

        def start(
            *arguments, mode="REQUEUE", grace=300, user_signal="", proctrack="pgid", node_timeout=60, environ=None
        ):
            parameters = SEND_USER_SIGNAL if user_signal else ""
            conf = CONF.format(mode=mode, grace=grace, parameters=parameters)
            shape = {
                "hosts": 2,
                "kill_wait": 30,
                "node_timeout": node_timeout,
                "proctrack": proctrack,
                "extra_conf": conf,
            }
            cluster = DevCluster(folder=short_folder, die_with=os.getpid(), slurm_root=slurm_root, **shape)
            signal = user_signal or "B:USR2@120"
            return PreemptibleJob(stack.enter_context(cluster), tmp_path, arguments, signal, environ or {})

        yield start
