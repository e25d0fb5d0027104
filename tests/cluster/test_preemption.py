"""A job of a higher partition preempts a run on a real Slurm, as sites configure it."""

import contextlib
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.run_folder.event_log import read_expanded
from slurm_ft.testing.devcluster import DevCluster
from tests.waiting import wait_until

SAVES = Path(__file__).with_name("programs") / "saves.py"
LONG = pytest.mark.tier("long")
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
FAILURES = (Kind.RANK_FAILED, Kind.AGENT_LOST)


class PreemptibleJob:
    """The README's sbatch script, on two nodes."""

    def __init__(self, cluster, folder, arguments, signal):
        self.folder = folder
        path = f"{Path(sys.executable).parent}:{cluster.environ['PATH']}"
        self.environ = {**cluster.environ, "PATH": path, "OMP_NUM_THREADS": "1"}
        (folder / "job.sh").write_text(SCRIPT.format(signal=signal, arguments=shlex.join(map(str, arguments))))
        self.id = self.call("sbatch", "--parsable", "job.sh")

    def call(self, *command):
        result = subprocess.run(command, env=self.environ, cwd=self.folder, capture_output=True, text=True, timeout=60)
        return result.stdout.strip()

    def events(self, *kinds):
        return [event for event in read_expanded(self.folder / "run" / "events.jsonl") if event.kind in kinds]

    def state(self):
        """Returns the job's state and its number of requeues."""
        return self.call("squeue", "-h", "--states=all", f"--jobs={self.id}", "--Format=state,restartcnt").split()

    def wait_until(self, condition, seconds=120):
        return wait_until(condition, seconds, "", lambda: self.state()[0] in ("FAILED", "COMPLETED", "CANCELLED"))

    def preempt(self):
        self.call("sbatch", "--partition=high", "--nodes=2", "--exclusive", "--output=/dev/null", "--wrap=true")

    def has_stopped(self):
        """Waits until the first session's job has left its nodes, and returns the run's last event."""
        wait_until(lambda: self.state()[0] not in ("RUNNING", "COMPLETING"), 120)
        (ended,) = self.events(Kind.RUN_ENDED)
        return ended

    def resume(self):
        """Starts the requeued job without Slurm's delay, and waits until it has finished."""
        assert self.state() == ["PENDING", "1"]
        self.call("scontrol", "update", f"JobId={self.id}", "StartTime=now")
        self.wait_until(lambda: self.events(Kind.RUN_ENDED)[1:])
        assert self.events(Kind.RUN_ENDED)[1].data["code"] == 0
        assert not self.events(*FAILURES)


@pytest.fixture
def start(short_folder, slurm_root, tmp_path):
    with contextlib.ExitStack() as stack:

        def start(*arguments, mode="REQUEUE", grace=300, user_signal="", proctrack="pgid"):
            parameters = SEND_USER_SIGNAL if user_signal else ""
            conf = CONF.format(mode=mode, grace=grace, parameters=parameters)
            shape = {"hosts": 2, "kill_wait": 30, "node_timeout": 60, "proctrack": proctrack, "extra_conf": conf}
            cluster = DevCluster(folder=short_folder, die_with=os.getpid(), slurm_root=slurm_root, **shape)
            return PreemptibleJob(stack.enter_context(cluster), tmp_path, arguments, user_signal or "B:USR2@120")

        yield start


def start_counting(start, tmp_path, *prefix, **site):
    ledger = tmp_path / "ledger"
    job = start("--replicas=2", "--", *prefix, sys.executable, SAVES, ledger, 100_000, **site)
    job.wait_until(lambda: len(job.events(Kind.PROGRESSED)) == 2)
    return job


def counted(tmp_path, replica):
    lines = map(str.split, (tmp_path / "ledger").read_text().splitlines())
    return [int(step) for number, _, step in lines if int(number) == replica]


def preempt_and_check_save(job, tmp_path):
    reached = counted(tmp_path, 0)[-1]
    job.preempt()
    ended = job.has_stopped()
    assert ended.data["code"] == 75
    assert "preempted" in ended.data["why"]
    (save,) = job.events(Kind.SAVE_ENDED)
    assert save.data["complete"]
    assert save.data["parts"]["0"][0] >= reached
    assert len(job.events(Kind.RANKS_STARTED)) == 2
    assert not job.events(*FAILURES)
    return save


@pytest.mark.parametrize(
    "site",
    [
        pytest.param({}, id="grace time"),
        pytest.param({"user_signal": "B:USR2@120"}, id="send_user_signal", marks=LONG),
        pytest.param({"user_signal": "USR2@120"}, id="send_user_signal to the steps", marks=LONG),
        pytest.param({"user_signal": "B:TERM@120"}, id="send_user_signal with TERM", marks=LONG),
        pytest.param({"grace": 0}, id="no grace time", marks=LONG),
        pytest.param({"mode": "CANCEL"}, id="cancel after a grace time", marks=LONG),
    ],
)
def test_preempted_run_saves_and_is_requeued(start, tmp_path, site):
    job = start_counting(start, tmp_path, **site)
    preempt_and_check_save(job, tmp_path)
    assert job.state() == ["PENDING", "1"]
    assert "the job was preempted" in (tmp_path / "job.log").read_text()
    for command in ("status", "report", "explain"):
        assert "the job was preempted" in job.call("slurm-ft", command, "run")


@LONG
def test_job_that_is_cancelled_without_a_grace_time_saves_and_stays_ended(start, tmp_path):
    job = start_counting(start, tmp_path, mode="CANCEL", grace=0)
    preempt_and_check_save(job, tmp_path)
    assert job.state() == ["PREEMPTED", "0"]
    assert "submit it again" in (tmp_path / "job.log").read_text()


@LONG
def test_scancel_ends_a_preemptible_job_for_good(start, tmp_path):
    job = start_counting(start, tmp_path)
    job.call("scancel", job.id)
    assert job.has_stopped().data["code"] == 143
    assert job.state() == ["CANCELLED", "0"]


@LONG
def test_requeue_by_an_administrator_is_not_undone(start, tmp_path):
    job = start_counting(start, tmp_path)
    job.call("scontrol", "requeue", job.id)
    assert job.has_stopped().data["code"] == 143
    assert job.state() == ["PENDING", "1"]


@LONG
def test_sigterm_to_one_job_step_restarts_its_replica(start, tmp_path):
    job = start_counting(start, tmp_path)
    joined = job.events(Kind.AGENT_JOINED)[0]
    job.call("scancel", "--signal=TERM", f"{job.id}.{joined.data['step_id']}")
    job.wait_until(lambda: job.events(Kind.PROGRESSED)[2:])
    assert [event.replica for event in job.events(Kind.RANKS_STARTED)[2:]] == [joined.replica]
    assert not job.events(Kind.STOP_REQUESTED)
