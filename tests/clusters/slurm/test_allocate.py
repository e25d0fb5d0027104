"""`Cluster.allocate` and `Cluster.launch` from outside of any job: the nodes never outlast their client."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from slurm_ft import Cluster, LaunchError, Run
from slurm_ft.errors import UsageError
from slurm_ft.mesh import jobs
from tests.support.processes import parent
from tests.support.waiting import STARTUP, wait_until

CLIENT = """
import os, sys, time
from slurm_ft import Cluster
hold = {"hold": True} if sys.argv[1] == "pending" else {}
with Cluster("slurm", shared=True, time="5", **hold).allocate(2, "client") as allocation:
    allocation.processes().initialized.get(60)
    if os.fork() == 0:  # a data loader's worker that is left behind
        sys.stdin.read()
        os._exit(0)
    if (child := os.fork()) == 0:
        sys.exit()  # it leaves the block
    os.waitpid(child, 0)
    print("ready", file=sys.stderr)
    time.sleep(600)
"""


@pytest.fixture
def slurm(devcluster, tmp_path, monkeypatch):
    """Makes this process a login shell. Returns a function that lists a field of the jobs that have not ended."""
    for name, value in devcluster.environ.items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)

    def queue(field="State"):
        argv = ["squeue", "--noheader", "--name=client", "--states=pending,running", f"--Format={field}"]
        return subprocess.run(argv, capture_output=True, text=True, timeout=60, check=True).stdout.split()

    yield queue
    subprocess.run(["scancel", "--name=client"], timeout=60)


def cluster(**options):
    return Cluster("slurm", shared=True, time="5", **options)


def where():
    return os.environ["SLURMD_NODENAME"], os.environ.get("FROM_SETUP"), os.environ.get("CUDA_VISIBLE_DEVICES")


def test_meshes_get_the_jobs_nodes_gpus_and_setup_until_the_block_ends(slurm):
    with cluster(setup=("export FROM_SETUP=yes",), gpus_per_node=2).allocate(2, "client") as allocation:
        mesh = allocation.processes()
        assert list(mesh.call(where).get(60).values()) == [(host, "yes", "0,1") for host in allocation.hosts]
        assert slurm("JobID") == [allocation.job_id]
    assert not slurm()
    assert Run.attach(allocation.job_id).exit_code == 0


@pytest.mark.parametrize(("how", "code"), [("cancel", 143), ("scancel", 75)])
def test_meshes_stop_when_the_job_is_cancelled(slurm, how, code):
    with cluster().allocate(1, "client") as allocation:
        mesh = allocation.processes()
        mesh.initialized.get(60)
        run = Run(mesh.folder)
        if how == "cancel":
            run.cancel()
        else:
            subprocess.run(["scancel", allocation.job_id], timeout=60, check=True)
        assert (run.wait(60), slurm()) == (code, [])
        with pytest.raises(UsageError, match="was stopped, because"):
            mesh.call(where)
        assert not run.report().incidents
    with pytest.raises(UsageError, match="was released"):
        allocation.processes()


def test_launched_job_can_be_cancelled_while_it_waits(slurm):
    job = cluster(hold=True).launch(print, nodes=1, name="client")
    assert Run.attach(job.job_id).status().state() == "WAITING"
    Run.attach("last").cancel()
    assert not slurm()


@contextlib.contextmanager
def client(mode, until):
    options = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", CLIENT, mode], **options) as process:
        try:
            assert any(until in line for line in process.stderr)
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=lambda number: number.name)
def test_waiting_job_leaves_the_queue_with_its_client(slurm, number):
    with client("pending", until="is pending: ") as process:
        assert slurm() == ["PENDING"]
        process.send_signal(number)
        process.wait(60)
    wait_until(lambda: not slurm())


@pytest.mark.usefixtures("impatient_cluster")
def test_death_of_the_client_ends_a_job_that_has_lost_its_batch_node(slurm, devcluster):
    with client("running", until="ready") as process, contextlib.ExitStack() as stack:
        assert slurm() == ["RUNNING"]
        wait_until(lambda: sum(" sft-holder" in line for line in holder_steps()), STARTUP)
        (host,) = slurm("BatchHost")
        devcluster.kill_host(host)
        stack.callback(devcluster.revive_host, host)
        process.kill()
        wait_until(lambda: not slurm(), 60, "the job ends")  # well before its time limit


def holder_steps():
    argv = ["squeue", "--noheader", "--steps", "--format=%i %j"]
    return subprocess.run(argv, capture_output=True, text=True, timeout=60, check=True).stdout.splitlines()


def test_errors_say_why_the_job_has_made_no_contact(slurm, monkeypatch):
    with pytest.raises(LaunchError, match=r"ended before it contacted this process: .*no such module"):
        cluster(setup=("echo no such module >&2; exit 1",)).allocate(1, "client")

    real = jobs.Hold
    monkeypatch.setattr(jobs, "Hold", lambda client, file: real(client._replace(port=1), file))
    with pytest.raises(LaunchError, match=r"cannot reach this process: .*port 1: .*refused") as raised:
        cluster().allocate(1, "client")
    assert "SLURM_FT_ADDRESS" in raised.value.hint

    monkeypatch.setattr(jobs, "Hold", real)
    monkeypatch.setattr(jobs, "SRUN_TIMEOUT", 0.0)
    with pytest.raises(LaunchError, match="cannot start a job step on node"):
        cluster().allocate(1, "client")
    assert not slurm()


def launched(allocation, seconds):
    with allocation.processes() as mesh:
        hosts = [host for host, _, _ in mesh.call(where).get(60).values()]
        print("started on", *hosts, flush=True)
        time.sleep(seconds)
        return hosts


def test_launched_client_runs_once_and_can_be_cancelled(slurm, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))  # for this module
    job = cluster().launch(launched, 0, nodes=2, name="client")
    wait_until(lambda: not slurm(), STARTUP)
    assert len(set(job.result())) == 2
    assert job.stdout().count("started on") == 1
    assert Run.attach(job.job_id).exit_code == 0
    assert len(list(Path("runs").glob("[!.]*"))) == 1

    job = cluster().launch(launched, 600, nodes=2, name="client")
    wait_until(lambda: "started on" in (job.stdout() or ""), STARTUP)
    job.cancel()
    assert Run.attach(job.job_id).wait(60) in (75, 143)  # Slurm signals the job steps and the client


IN_A_SCRIPT = """
import os, sys, time
from slurm_ft import Allocation
with Allocation.here().processes() as mesh:
    mesh.initialized.get(60)
    while len(mesh._runtime.tether._sockets) < 5:  # two of its own, two nodes and the holder
        time.sleep(0.05)
    open(sys.argv[1], "w").close()
    if sys.argv[1] == "dies":
        os.kill(os.getpid(), 9)
    if sys.argv[1] == "stays":
        time.sleep(600)
"""


@pytest.mark.usefixtures("impatient_cluster")
def test_batch_script_keeps_its_job_until_its_node_is_lost(slurm, devcluster):
    Path("program.py").write_text(IN_A_SCRIPT)
    script = f"for end in exits dies stays; do {sys.executable} program.py $end; done"
    argv = ["sbatch", "--job-name=client", "--nodes=2", "--no-kill", "--no-requeue", "--time=5", f"--wrap={script}"]
    subprocess.run(argv, timeout=60, check=True)
    wait_until(Path("stays").exists, STARTUP)
    wait_until(lambda: sum(" sft-holder" in line for line in holder_steps()) == 1)
    (host,) = slurm("BatchHost")
    devcluster.kill_host(host)
    try:
        wait_until(lambda: not slurm(), 90, "the job ends")
    finally:
        devcluster.revive_host(host)


@pytest.mark.usefixtures("impatient_cluster")
def test_node_that_slurm_has_removed_is_given_up(slurm, devcluster):
    failures = []
    with cluster().allocate(2, "client") as allocation:
        allocation.processes(fault_hook=failures.append).initialized.get(60)
        devcluster.kill_host(allocation.hosts[1])
        try:
            wait_until(lambda: failures, 90)
        finally:
            devcluster.revive_host(allocation.hosts[1])
    assert "Slurm has removed the node" in failures[0].report()


def test_training_meshes_share_an_allocation_and_leave_it_running(slurm):
    Path("slurm-ft.toml").write_text('[network]\nNCCL_DEBUG = "WARN"\n')
    with cluster(setup=("export FROM_SETUP=yes",), gpus_per_node=2).allocate(1, "client") as allocation:
        first = allocation.processes(restart="replica")
        second = allocation.processes(restart="replica")
        assert first.call_one(where).get(60) == (allocation.hosts[0], "yes", "0,1")
        assert first.call_one(os.getenv, "NCCL_DEBUG").get(60) == "WARN"
        survivor = second.call_one(os.getpid).get(60)

        # The job step of a frozen agent is cancelled by its name.
        os.kill(parent(first.call_one(os.getppid).get(60)), signal.SIGSTOP)
        wait_until(lambda: first.generation, STARTUP)
        first.call_one(os.getpid).get(60)
        first.stop()
        assert second.call_one(os.getpid).get(60) == survivor
        second.stop()
        assert slurm() == ["RUNNING"]


TIMER_OF_A_MESH = """
import os, pathlib
from slurm_ft import Allocation, Policy
from slurm_ft.submit.time_limit import failover_alarm
with Allocation.here().processes(restart="replica") as mesh:
    warn_in, _, _ = failover_alarm(Policy(), "job", mesh.call_one(lambda: dict(os.environ)).get(60))
pathlib.Path("lead").write_text(str(warn_in.args[-1]))
"""


SIGNAL_OF_A_MESH = """
import os, pathlib
from slurm_ft.mesh.training.script_signal import signal_for_run
pathlib.Path("signal").write_text(signal_for_run(os.environ))
"""


def run_script_with_signal(slurm, program, prefix=""):
    """Returns the job's log."""
    Path("program.py").write_text(program)
    Path("job.sh").write_text(f"#!/bin/bash\n#SBATCH --signal=B:USR2@200\n{prefix} {sys.executable} program.py\ntrue\n")
    subprocess.run(["sbatch", "--job-name=client", "--time=30", "--output=log", "job.sh"], timeout=60, check=True)
    wait_until(lambda: not slurm(), STARTUP)
    return Path("log").read_text()


def test_training_mesh_stops_before_a_signal_that_would_kill_its_script(slurm):
    log = run_script_with_signal(slurm, TIMER_OF_A_MESH)
    assert float(Path("lead").read_text()) == 380
    assert "remove --signal" in log


@pytest.mark.parametrize(("prefix", "is_fatal"), [("exec", True), ("trap '' USR2;", False)])
def test_signal_of_a_script_counts_as_fatal_without_a_trap(slurm, prefix, is_fatal):
    log = run_script_with_signal(slurm, SIGNAL_OF_A_MESH, prefix)
    assert Path("signal").read_text() == ("TERM@200" if is_fatal else "B:USR2@200")
    assert ("remove --signal" in log) is is_fatal
