"""A training mesh and a Monarch job handle the ordinary situations of a job as `slurm-ft run` does."""

import contextlib
import importlib.util
import json
import os
import pickle
import signal
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest
import submitit

from slurm_ft.core.events import Kind
from slurm_ft.mesh.lifetime.holder import EXIT_GRACE
from slurm_ft.testing import devcluster_network
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.batch_run import BatchRun
from tests.clusters.slurm.user_folder import Folder
from tests.support.waiting import STARTUP, wait_until

PROGRAM = str(Path(__file__).with_name("programs") / "front_ends.py")
MONARCH_PROGRAM = str(Path(PROGRAM).with_name("monarch_front_end.py"))
CONF = """
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
PartitionName=low Nodes=ALL PriorityTier=1 GraceTime=30
PartitionName=high Nodes=ALL PriorityTier=10 PreemptMode=OFF
"""
SETTINGS = """
health_check = "test ! -e bad-$SLURMD_NODENAME"
[timeouts]
drain = "1s"
"""
FAST_DETECTION = 'hang = "8s"\nagent = "5s"\n'
"""Only for faults that a timeout detects. On a loaded machine, a stalled process can pass for a hung or lost one."""


class Step(NamedTuple):
    pid: int
    number: int
    host: str


class Training(Folder, BatchRun):
    def __init__(self, cluster, place, front_end, stack):
        Folder.__init__(self, cluster, place)
        BatchRun.__init__(self, place / "run")
        self.cluster = cluster
        self.front_end = front_end
        self.stack = stack
        self.environ["SLURM_FT_SITE"] = str(place / "site.toml")

    def start(self, spares=0, save_every=10**6):
        self.environ["SAVE_EVERY"] = str(save_every)
        argv = [sys.executable, PROGRAM, self.front_end, str(spares)]
        if self.front_end == "run":
            job = "--no-wait --local-run-dir --partition=low --time=30m --sbatch-arg=--exclusive"
            run = f"--run-dir=run --replicas=2 --min-replicas=2 --spares={spares}"
            argv = ["slurm-ft", "submit", *job.split(), *run.split(), "--", sys.executable, PROGRAM, "rank"]
        elif self.front_end == "monarch":
            argv = [sys.executable, MONARCH_PROGRAM, str(spares)]
        self.start_client(argv)
        self.await_steps(12)
        self.job = self.events(Kind.RUN_STARTED)[-1].data["job_id"]

    def start_client(self, argv):
        self.client = self.stack.enter_context(
            subprocess.Popen(self.cluster.command(argv), env=self.environ, cwd=self.place)
        )
        self.stack.callback(self.client.kill)

    def steps(self, replica):
        file = self.place / f"steps-{replica}"
        rows = map(str.split, file.read_text().split("\n")[:-1] if file.exists() else [])
        return [Step(int(pid), int(number), host) for pid, number, host in rows]

    def starts(self, replica):
        """The first step of each process."""
        return list({step.pid: step for step in reversed(self.steps(replica))}.values())[::-1]

    def saved(self, replica):
        return sorted(int(file.name.rpartition("-")[2]) for file in self.place.glob(f"saved-{replica}-*"))

    def has_listed_save(self, replica):
        """`last_save` reads saved.json, which lags the event log."""
        file = self.place / "run" / "saved.json"
        saves = json.loads(file.read_text())["saves"] if file.exists() else []
        if self.front_end == "monarch":  # its checkpoints have the steps of both
            return any(json.loads(Path(save["path"]).read_text())[replica] for save in saves)
        return any(str(replica) in save["parts"] for save in saves)

    def await_steps(self, count, replicas=(0, 1)):
        goals = {replica: len(self.steps(replica)) + count for replica in replicas}
        self.wait_until(lambda: all(len(self.steps(n)) >= goal for n, goal in goals.items()), "more steps")

    def await_restart(self, replica):
        self.wait_until(lambda: len(self.starts(replica)) > 1, f"a restart of replica {replica}")
        return self.starts(replica)[1]

    def await_next_job(self):
        if self.front_end == "allocate":
            assert self.client.wait(STARTUP) == 75
            self.start()
        self.await_restart(0)
        self.await_restart(1)

    def has_resumed(self, replica):
        """From a checkpoint that slurm-ft has requested, since the program's own are too rare."""
        return self.await_restart(replica).number == self.saved(replica)[-1] + 1 > 12

    def await_end(self, code):
        jobs = ("squeue", "--noheader", "--states=PENDING,RUNNING")
        wait_until(lambda: not self.call(*jobs), STARTUP, "the end of the job")
        assert self.events(Kind.RUN_ENDED)[-1].data["code"] == code
        assert (self.place / "finished").exists() is (code == 0 and self.front_end != "run")

    def finish(self, processes):
        self.await_steps(3)
        (self.place / "enough").touch()
        self.await_end(0)
        assert [len(self.starts(replica)) for replica in range(2)] == processes


def rank_killed(training):
    training.start()
    os.kill(training.starts(1)[0].pid, signal.SIGKILL)
    assert training.await_restart(1).host == "node2"
    training.finish([1, 2])


def node_lost_with_spare(training):
    training.start(spares=1)
    training.cluster.kill_host("node2")
    assert training.await_restart(1).host == "node3"
    training.finish([1, 2])


def resume_by_last_save(training):
    training.start(save_every=5)
    training.wait_until(lambda: training.has_listed_save(1), "a listed checkpoint of replica 1")
    os.kill(training.starts(1)[0].pid, signal.SIGKILL)
    assert training.await_restart(1).number - 1 in training.saved(1)
    training.finish([1, 2])


def rank_frozen(training):
    training.start()
    os.kill(training.starts(1)[0].pid, signal.SIGSTOP)
    training.await_restart(1)
    training.finish([1, 2])


def endless_loop(training):
    training.environ["CALL_TIMEOUT"] = "8"  # the controller cannot see into a Monarch actor
    training.start()
    (training.place / f"loop-{training.starts(1)[0].pid}").touch()
    training.await_restart(1)
    training.finish([1, 2])
    failure = training.events(Kind.RANK_FAILED)[0].data
    assert "did not respond within 8 s" in failure["what"] if training.front_end == "monarch" else failure["hung"]


def time_limit(training):
    training.start()
    training.call("scancel", "--batch", "--signal=USR2", training.job)
    training.await_next_job()
    assert training.has_resumed(0) and training.has_resumed(1)
    training.finish([2, 2])


def preemption(training):
    training.start()
    training.call("sbatch", "--partition=high", "--nodes=3", "--exclusive", "--wrap=true")
    training.await_next_job()
    assert training.has_resumed(0) and training.has_resumed(1)
    assert "preempted" in training.events(Kind.RUN_ENDED)[0].data["why"]
    training.finish([2, 2])


def head_node_lost(training):
    training.start(spares=1)
    if training.front_end == "monarch":  # only its program can save, and that is lost with the node
        training.await_steps(1)
        training.call("slurm-ft", "save", "run")
    training.cluster.kill_host("node1")
    training.await_restart(0)
    assert training.call("squeue", "--noheader", "--Format=RestartCnt").strip() == "0"
    has_lost_program = training.front_end in ("launch", "monarch")  # its successor starts new processes
    assert not has_lost_program or training.has_resumed(1)
    training.finish([2, 2 if has_lost_program else 1])


def node_lost_without_spare(training):
    training.start()
    training.cluster.kill_host("node2")
    training.await_next_job()
    assert training.has_resumed(0)
    training.finish([2, 2])


def supervisor_paused(training):
    training.start()
    paused = [training.events(Kind.CONTROLLER_STARTED)[0].data["pid"]]
    paused += [int(file.read_text()) for file in training.place.glob("client")]
    for pid in paused:
        os.kill(pid, signal.SIGSTOP)
    training.await_steps(200)  # at least 20 s
    for pid in paused:
        with contextlib.suppress(ProcessLookupError):  # a deposed controller is killed
            os.kill(pid, signal.SIGCONT)
    training.finish([1, 1])


def node_cut_off(training):
    training.start()
    training.cluster.cut("node2")
    training.await_steps(120, [0])
    training.cluster.heal("node2")
    training.until(Kind.AGENT_RECONNECTED)
    training.finish([1, 1])


# Each situation runs once, and again only for a front end that handles it with code of its own.
REGULAR = {
    "run": (resume_by_last_save,),
    "launch": (resume_by_last_save,),
    "allocate": (time_limit,),
}
LONG = {
    "run": (time_limit,),
    "launch": (time_limit, preemption, endless_loop, node_lost_with_spare, head_node_lost),
    "allocate": (rank_killed, node_lost_without_spare, head_node_lost, supervisor_paused),
    "monarch": (
        resume_by_last_save,
        time_limit,
        rank_frozen,
        endless_loop,
        head_node_lost,
        supervisor_paused,
        node_cut_off,
    ),
}
NEED_NO_DETECTION = (rank_killed, resume_by_last_save, time_limit, preemption)


def cases(table, marks=()):
    for front_end, situations in table.items():
        for situation in situations:
            yield pytest.param(front_end, situation, marks=marks)


@pytest.fixture
def start_cluster(short_folder, slurm_root, tmp_path):
    def start(front_end, hosts=3, netns=False, fast_detection=False):
        if front_end == "monarch" and not importlib.util.find_spec("monarch"):
            pytest.skip("Monarch is not installed here (slurm-ft[monarch])")
        if netns and (why := devcluster_network.unavailable_reason()):
            pytest.skip(why)
        (tmp_path / "site.toml").write_text(SETTINGS + (FAST_DETECTION if fast_detection else ""))
        node_timeout = 10 if fast_detection and not netns else 60  # Slurm must keep a node that is only cut off
        shape = {"hosts": hosts, "node_timeout": node_timeout, "proctrack": "pgid", "extra_conf": CONF}
        cluster = DevCluster(folder=short_folder, die_with=os.getpid(), slurm_root=slurm_root, netns=netns, **shape)
        return Training(stack.enter_context(cluster), tmp_path, front_end, stack)

    with contextlib.ExitStack() as stack:
        yield start


@pytest.mark.parametrize(("front_end", "situation"), [*cases(REGULAR), *cases(LONG, pytest.mark.long)])
@pytest.mark.compares
def test_situation(start_cluster, front_end, situation):
    needs_detection = situation not in NEED_NO_DETECTION
    training = start_cluster(front_end, netns=situation is node_cut_off, fast_detection=needs_detection)
    situation(training)


@pytest.mark.parametrize("front_end", ["launch", "monarch"])
@pytest.mark.compares
def test_bad_node_killed_controller_drain_and_stop_cost_no_step(start_cluster, front_end):
    training = start_cluster(front_end, hosts=4)
    (training.place / "bad-node2").touch()
    training.start(spares=2)
    first_spare = training.starts(1)[0].host
    assert first_spare in ("node3", "node4")

    os.kill(training.events(Kind.CONTROLLER_STARTED)[0].data["pid"], signal.SIGKILL)
    training.until(Kind.ADOPTED)
    training.await_steps(12)

    training.call("scontrol", "update", f"NodeName={first_spare}", "State=DRAIN", "Reason=fan")
    second_spare = training.await_restart(1).host
    assert {first_spare, second_spare} == {"node3", "node4"}
    training.until(Kind.MOVE_ENDED)
    training.await_steps(12)

    earlier_saves = [len(training.saved(replica)) for replica in range(2)]
    training.call("slurm-ft", "save", "run")
    training.await_steps(1)
    training.call("slurm-ft", "stop", training.job)
    training.await_end(143)

    assert [len(training.starts(replica)) for replica in range(2)] == [1, 2]
    for replica in range(2):
        assert len(training.saved(replica)) == earlier_saves[replica] + 2
        numbers = [step.number for step in training.steps(replica)]
        assert numbers == list(range(1, len(numbers) + 1))


@pytest.mark.compares
def test_job_of_a_dead_client_ends_after_its_run_has_saved(start_cluster):
    training = start_cluster("allocate")
    training.start()
    training.client.kill()
    training.await_end(75)
    assert training.saved(0) and training.saved(1)


@pytest.mark.parametrize("is_successor", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.compares
def test_job_of_a_killed_program_fails_after_its_run_has_saved(start_cluster, is_successor):
    training = start_cluster("launch", fast_detection=is_successor)
    training.environ["SAVE_SECONDS"] = str(EXIT_GRACE + 2)  # long enough for a successor to step in
    training.start(spares=1)
    if is_successor:
        training.cluster.kill_host("node1")
        training.await_restart(1)
    steps = training.steps(1)
    os.kill(int((training.place / "client").read_text()), signal.SIGKILL)
    training.await_end(75)
    assert training.saved(1)[-1] >= steps[-1].number
    job = submitit.SlurmJob(training.place / "runs" / ".submitit", training.job)
    assert "the program was killed by SIGKILL" in pickle.loads(job.paths.result_pickle.read_bytes())[1]
    assert job.stderr().count("calling the program again") == is_successor


STEPS_BY_CALLS = """
import contextlib, pathlib, time
from slurm_ft import Cluster
from slurm_ft.mesh import SupervisionError

with Cluster(shared=True).allocate(2) as job, job.processes(restart="replica", run_dir="run", replicas=2) as mesh:
    while True:
        with contextlib.suppress(SupervisionError):
            mesh.call(time.sleep, 0.1).get().check()
        pathlib.Path("called").touch()
"""


def test_node_lost_between_calls_asks_for_another_job(start_cluster):
    training = start_cluster("allocate", fast_detection=True)
    training.start_client([sys.executable, "-c", STEPS_BY_CALLS])
    training.wait_until((training.place / "called").exists, "the first call")
    training.cluster.kill_host("node2")
    training.await_end(75)


@pytest.mark.long
@pytest.mark.compares
def test_program_that_loses_its_node_without_a_spare_is_requeued(start_cluster):
    training = start_cluster("launch", fast_detection=True)
    training.start()
    training.cluster.kill_host("node1")
    training.await_next_job()
    assert training.has_resumed(1)
    training.finish([2, 2])
