"""A run in one job of a real Slurm, and the further jobs that join it."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from slurm_ft.core import commits
from slurm_ft.core.events import Kind
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.event_log import read
from slurm_ft.testing.devcluster import DevCluster
from slurm_ft.util.files import write_atomic
from tests.clusters.slurm.batch_run import REQUEUE_CODE, BatchRun
from tests.clusters.slurm.jobs import active_jobs
from tests.clusters.slurm.preemptible_job import CONF
from tests.clusters.slurm.programs import joining_loop
from tests.processes.train import titan_records
from tests.support.waiting import wait_until

LOOP = f"-- {sys.executable} {joining_loop.__file__} 0.3"
FAILURES = (Kind.RANK_FAILED, Kind.AGENT_LOST, Kind.AGENT_UNREACHABLE, Kind.TORCHFT_ERROR, Kind.SURVIVORS_TOLD)


class JoinedRun(BatchRun):
    """The run's own job is in the partition `high`, and joined jobs are in the preemptible `low`."""

    def __init__(self, cluster, folder, environ=()):
        super().__init__(folder / "run")
        self.cluster = cluster
        self.folder = folder
        path = f"{Path(sys.executable).parent}:{cluster.environ['PATH']}"
        self.environ = {**cluster.environ, "PATH": path, "OMP_NUM_THREADS": "1", **dict(environ)}

    def exited(self):
        """A head that fails before its controller runs leaves no event."""
        claim = lease.newest_if_readable(self.run_folder / "lease")
        return claim is not None and claim.ended not in (None, REQUEUE_CODE)

    def call(self, *command):
        result = subprocess.run(command, env=self.environ, cwd=self.folder, capture_output=True, text=True, timeout=300)
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def sbatch(self, line, *options):
        script = self.folder / "job.sh"
        script.write_text(f"#!/bin/bash\n#SBATCH --exclusive --no-kill --open-mode=append --output=%j.log\n{line}\n")
        return self.call("sbatch", "--parsable", "--time=1:00:00", *options, script)

    def start(self, nodes, arguments):
        self.id = self.sbatch(f"exec slurm-ft run --run-dir run {arguments}", f"--nodes={nodes}", "--partition=high")

    def join(self, *options):
        """Submits a job that joins the run, and returns its ID."""
        return self.sbatch("exec slurm-ft join run", "--partition=low", *options)

    def preempt(self, node):
        self.sbatch("true", "--partition=high", f"--nodelist={node}")

    def job_log(self, job):
        return (self.folder / f"{job}.log").read_text()

    def state_of(self, job):
        """Returns the job's state and its number of requeues."""
        return self.call("squeue", "-h", "--states=all", f"--jobs={job}", "--Format=state,restartcnt").split()

    def job_event(self, kind, job, count=1):
        return self.until(kind, where=lambda event: event.data["job_id"] == job, count=count)

    def commits(self, replica):
        events = commits.expand(read(self.event_log)) if self.event_log.exists() else ()
        votes = [event for event in events if event.kind is Kind.COMMIT and replica in (None, event.replica)]
        return [event for event in votes if event.data["committed"]]

    def trains(self, replica, attempt):
        """Waits until this attempt of the replica has committed two sync steps."""

        def own_commits():
            return [event for event in self.commits(replica) if event.data["attempt"] == attempt]

        self.wait_until(lambda: len(own_commits()) >= 2, f"commits of attempt {attempt} of replica {replica}")

    def failures_since(self, t):
        return [event for kind in FAILURES for event in self.events(kind) if event.t > t]

    def has_left_no_job(self):
        wait_until(lambda: not active_jobs(self.cluster), 120, "the queue is empty")


def finish_loop(run):
    """Ends the loop a few steps from now, compares its final model with plain PyTorch's, and returns its steps."""
    steps = max(event.data["step"] for event in run.commits(None)) + 30
    write_atomic(run.folder / "last-step", str(steps).encode())
    assert run.until(Kind.RUN_ENDED, where=lambda event: event.data["code"] != REQUEUE_CODE).data["code"] == 0
    expected = {f"model.{name}": tensor for name, tensor in joining_loop.reference(steps).items()}
    final = titan_records.read_checkpoint(run.run_folder / "checkpoints" / "final", expected)
    torch.testing.assert_close(final, expected, rtol=0, atol=1e-9)
    return steps


@pytest.fixture
def joined_run(short_folder, slurm_root, tmp_path):
    """Returns a function that starts a cluster with two partitions. Options go to `DevCluster`."""
    with contextlib.ExitStack() as stack:

        def start(grace=120, environ=(), **shape):
            conf = CONF.format(mode="REQUEUE", grace=grace, parameters="")
            shape = {"hosts": 2, "kill_wait": 30, "node_timeout": 60, "proctrack": "pgid", "extra_conf": conf, **shape}
            cluster = DevCluster(folder=short_folder, die_with=os.getpid(), slurm_root=slurm_root, **shape)
            return JoinedRun(stack.enter_context(cluster), tmp_path, environ)

        yield start
