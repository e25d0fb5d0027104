"""`check --slurm` and `check --collectives --hosts` on a real Slurm."""

import json
import subprocess

import pytest

from slurm_ft.testing import devcluster_network
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.jobs import SLURM_FT
from tests.gpus.native import toolchain

PREEMPTION = """
PreemptType=preempt/partition_prio
PreemptMode=CANCEL
JobRequeue=0
PartitionName=urgent Nodes=ALL PriorityTier=9 Hidden=YES
"""


def call(cluster, *argv, **variables):
    return subprocess.run(
        cluster.command(list(argv)), env=cluster.environ | variables, capture_output=True, text=True, timeout=140
    )


def reconfigure(cluster, lines):
    with (cluster.folder / "slurm.conf").open("a") as conf:
        conf.write(lines)
    cluster.stop_slurmctld()
    cluster.start_slurmctld()


def test_check_names_settings_outside_a_job_but_not_as_a_health_check(short_folder, slurm_root):
    with DevCluster(hosts=1, folder=short_folder, slurm_root=slurm_root) as cluster:
        reconfigure(cluster, PREEMPTION)
        result = call(cluster, SLURM_FT, "check", "--slurm", "--json")
        assert result.returncode == 0, result.stderr
        assert [finding["setting"] for finding in json.loads(result.stdout)["slurm"]] == [
            "GraceTime=0 in partition dev",
            "PreemptMode=CANCEL in partition dev",
            "JobRequeue=0",
            "KillWait=5",
            "SlurmdTimeout=10",
            "ProctrackType=proctrack/linuxproc",
        ]
        assert "warning: JobRequeue=0: " in call(cluster, SLURM_FT, "check").stderr
        assert "JobRequeue" not in call(cluster, SLURM_FT, "check", SLURM_JOB_ID="1").stderr


@pytest.mark.long
def test_check_reads_the_qos(short_folder, slurm_root):
    with DevCluster(hosts=1, folder=short_folder, slurm_root=slurm_root, accounting=True) as cluster:
        call(cluster, "sacctmgr", "-i", "add", "qos", "low", "GraceTime=20").check_returncode()
        call(cluster, "sacctmgr", "-i", "add", "qos", "high", "Preempt=low").check_returncode()
        reconfigure(cluster, "PreemptType=preempt/qos\nPreemptMode=REQUEUE\n")
        warnings = call(cluster, SLURM_FT, "check", "--slurm").stderr.splitlines()
        assert [line.split(": ")[-2] for line in warnings if "QOS" in line] == ["GraceTime=20 in QOS low"]


def collectives(cluster, *options, **variables):
    """Runs the check in a job of all nodes, and returns its lines."""
    result = call(cluster, SLURM_FT, "check", "--collectives", "--hosts", *options, **variables)
    assert result.returncode == bool(result.stdout), result.stderr
    return result.stdout.splitlines()


def allocate(cluster, *options):
    """Returns the variables of a new job."""
    granted = call(cluster, "salloc", "--no-shell", f"--nodes={len(cluster.hosts)}", *options).stderr
    job = granted.partition("Granted job allocation ")[2].split()[0]
    return {"SLURM_JOB_ID": job, "SLURM_JOB_NODELIST": ",".join(cluster.hosts)}


def test_pairs_pass_if_srun_has_a_loopback_address(short_folder, slurm_root):
    with DevCluster(hosts=2, folder=short_folder, slurm_root=slurm_root) as cluster:
        assert collectives(cluster, **allocate(cluster)) == []


@pytest.mark.long
def test_slow_and_cut_nodes_are_isolated(short_folder, slurm_root):
    if why := devcluster_network.unavailable_reason():
        pytest.skip(why)
    with DevCluster(hosts=4, node_timeout=300, folder=short_folder, slurm_root=slurm_root, netns=True) as cluster:
        job = allocate(cluster)
        assert collectives(cluster, **job) == []
        cluster.slow("node3", rate="100mbit")
        (slow,) = collectives(cluster, **job)
        assert slow.startswith("ERROR: node3: communication is slow: it takes ")
        cluster.heal("node3")
        cluster.cut("node2")
        (cut,) = collectives(cluster, "--timeout=8", **job)
        assert cut.startswith("ERROR: node2: communication failed: ")
        assert cut.endswith("(tested with node1, node3, node4)")
        cluster.heal("node2")


@pytest.mark.long
def test_pairs_use_the_collective_library_on_each_gpu(short_folder, slurm_root):
    fake = toolchain.fake_environ("rocm", GPU_PLATFORM="rocm", FAKE_GPUS=2)
    with DevCluster(hosts=2, gpus=2, folder=short_folder, slurm_root=slurm_root) as cluster:
        job = allocate(cluster, "--gres=gpu:2") | fake | {"SLURM_GPUS_ON_NODE": "2"}
        assert collectives(cluster, **job) == []
        wrong = collectives(cluster, **job, FAKE_NCCL_WRONG="1")[0]
        assert wrong.startswith("ERROR: node1: communication with node2 failed: the all-reduce produces wrong results")
