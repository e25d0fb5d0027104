"""The DiLoCo templates, started outside of any job, lose a process and then the node of the job's batch step."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft import Run
from slurm_ft.cli.templates import text
from tests.processes.train import narrow_llama
from tests.support.requirements import needs_torchft
from tests.support.waiting import STARTUP, wait_until

SLURM_FT = str(Path(sys.executable).with_name("slurm-ft"))
SYNC_STEPS = 4


class Training:
    def __init__(self, cluster, folder, replicas, processes):
        self.cluster = cluster
        self.folder = folder
        self.replicas = replicas
        self.processes = processes
        programs = os.pathsep.join([str(Path(__file__).with_name("programs")), narrow_llama.FOLDER])
        self.environ = {**cluster.environ, "PYTHONPATH": programs, "GATE_FOLDER": str(folder), "OMP_NUM_THREADS": "1"}

    @contextlib.contextmanager
    def started(self, template, *more):
        (self.folder / template).write_text(text(template))
        shape = f"--replicas={self.replicas}", f"--processes={self.processes}", "--time=10", "--shared"
        titan = "--config=gated_titan:config", f"--sync-steps={SYNC_STEPS}", "--steps=100000"
        with open(self.folder / "output", "w") as output:
            options = {"env": self.environ, "cwd": self.folder, "stdout": output, "stderr": output}
            self.client = subprocess.Popen([sys.executable, template, *shape, *titan, *more], **options)
        self.dead = ""
        self.is_detached = "--detach" in more
        try:
            yield
        finally:
            self.client.kill()
            self.client.wait()
            self.call("scancel", "--name=diloco")
            if self.dead:
                self.cluster.revive_host(self.dead)
            print(self.read("output"))

    def call(self, *argv):
        options = {"env": self.environ, "cwd": self.folder, "capture_output": True, "text": True}
        result = subprocess.run(argv, timeout=STARTUP, **options)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def read(self, name):
        return (self.folder / name).read_text() if (self.folder / name).exists() else ""

    def exited(self):
        code = self.client.poll()
        has_detached = self.is_detached and code == 0
        return code is not None and not has_detached

    def exit_code(self):
        wait_until(lambda: self.client.poll() is not None, STARTUP, "the template exits")
        return self.client.returncode

    def step(self, replica):
        return int(self.read(f"step-{replica}") or 0)

    def await_sync_of_all(self):
        """Waits until every replica has committed a later step than any has now."""
        steps = lambda: [self.step(replica) for replica in range(self.replicas)]  # noqa: E731
        furthest = max(steps()) + SYNC_STEPS
        wait_until(lambda: min(steps()) > furthest, STARTUP, "all replicas commit", self.exited)

    def kill_first_node(self):
        self.dead = self.call("squeue", "--noheader", "--name=diloco", "--Format=BatchHost").strip()
        self.cluster.kill_host(self.dead)

    def finish(self):
        self.await_sync_of_all()
        last = self.step(0) + 4 * SYNC_STEPS
        (self.folder / "next").write_text(str(last))
        (self.folder / "next").rename(self.folder / "last-step")
        assert self.exit_code() == 0
        if self.is_detached:
            wait_until(lambda: not self.call("squeue", "--noheader", "--name=diloco", "--states=running"), STARTUP)
        for rank in range(self.processes):
            (weights,) = {self.read(f"weights-{replica}-{rank}") for replica in range(self.replicas)}
            assert weights.startswith(f"{last} ")
        assert not self.call("squeue", "--noheader", "--name=diloco", "--states=running")


@pytest.mark.long
@pytest.mark.compares
@pytest.mark.usefixtures("impatient_cluster")
def test_mesh_survives_a_process_and_a_node(devcluster, tmp_path):
    training = Training(devcluster, tmp_path, replicas=3, processes=2)
    with training.started("mesh_diloco.py"):
        training.await_sync_of_all()
        assert re.search(r"diloco +\d+ +RUNNING", training.call(SLURM_FT, "list"))
        training.call(SLURM_FT, "inject", "--replica=1", "--rank=1", "--kind=kill")
        training.await_sync_of_all()
        training.kill_first_node()
        training.finish()

    report = Run.attach("diloco", tmp_path / "runs").report()
    killed, head, node = report.incidents
    assert (head.cause, head.outcome) == ("head lost", "healed")
    incidents = [(each.replica, each.cause, each.restart_level, each.source, each.outcome) for each in (killed, node)]
    assert incidents == [(1, "SIGKILL", "in place", "peer", "healed"), (0, "agent lost", "spare", "peer", "healed")]
    assert node.host == training.dead
    assert node.survivor_commits > 0
    assert [row.attempt for row in report.status.replicas] == [2, 2, 1]
    printed = training.call(SLURM_FT, "report")
    print(printed)
    assert "1-1 SIGKILL" in printed and "0 agent lost" in printed
    assert "healed from a peer" in training.call(SLURM_FT, "logs", "1/0")
    assert json.loads(training.call(SLURM_FT, "status", "--json"))["run"]["weights_equal_at"] > 0


@pytest.mark.compares
@pytest.mark.usefixtures("impatient_cluster")
@needs_torchft
def test_detached_mesh_survives_a_process_its_head_node_and_a_time_limit(devcluster, tmp_path):
    training = Training(devcluster, tmp_path, replicas=2, processes=1)

    def await_job(count):
        wait_until(lambda: len(run.report().status.jobs) == count, STARTUP, f"job {count}")
        training.await_sync_of_all()

    with training.started("mesh_diloco.py", "--detach"):
        training.await_sync_of_all()
        run = Run.attach("diloco", tmp_path / "runs")
        training.call(SLURM_FT, "inject", "--replica=1", "--kind=kill")
        training.await_sync_of_all()
        training.call("scancel", "--batch", "--signal=USR2", run.job_id)
        await_job(2)
        training.kill_first_node()
        await_job(3)
        training.finish()

    report = run.report()
    assert [(job.requeues, job.exit_code) for job in report.status.jobs] == [(0, 75), (1, 75), (1, 0)]
    assert [notes[0].startswith("resuming from the checkpoint") for _, notes in report.resumes] == [True, True]
    assert not any("warning" in note for _, notes in report.resumes for note in notes)
    assert "finished; see" in training.read(f"runs/.submitit/{run.job_id}_0_log.out")


def test_mesh_template_refuses_a_wrong_path_before_the_queue(devcluster, tmp_path):
    training = Training(devcluster, tmp_path, replicas=2, processes=1)
    with training.started("mesh_diloco.py", "--dataset-path=missing"):
        assert training.exit_code() == 2
    assert "missing" in training.read("output") and not (tmp_path / "runs").exists()


@pytest.mark.long
@pytest.mark.compares
@pytest.mark.usefixtures("impatient_cluster")
def test_monarch_survives_a_process_and_a_node(devcluster, tmp_path):
    training = Training(devcluster, tmp_path, replicas=2, processes=2)
    with training.started("monarch_diloco.py"):
        training.await_sync_of_all()
        os.kill(int(training.read("pid-1-0")), signal.SIGKILL)
        training.await_sync_of_all()
        training.kill_first_node()
        training.finish()
    starts = re.findall(r"replica (\d) starts on (\w+)", training.read("output"))
    assert starts[2] in starts[:2] and starts[2][0] == "1"
    assert starts[3][0] == "0" and starts[3] not in starts[:2] and len(starts) == 4
