"""The command line and environment of srun."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest

from slurm_ft.controller.services.spares import probe_argv
from slurm_ft.errors import EXIT_LAUNCH
from slurm_ft.launch.base import JobAllocation, KeeperStepRequest, StepRequest
from slurm_ft.launch.process import describe_exit
from slurm_ft.launch.slurm.srun import SrunLauncher
from slurm_ft.launch.slurm.srun_command import allocation_from, head_argv, keeper_argv, step_argv, step_environment
from slurm_ft.run_folder.paths import RunPaths

REQUEST = StepRequest(RunPaths("/runs/my run (v2)"), 3, 2, ("node01", "node02", "node04"))
ALLOCATION = JobAllocation("4711", cpus_per_host=72, gpus_per_host=8)

GOLDEN = [
    "srun",
    "--jobid=4711",
    "--job-name=sft-r3-s2",
    "--nodelist=node[01-02,04]",
    "--nodes=3",
    "--ntasks=3",
    "--ntasks-per-node=1",
    "--cpus-per-task=72",
    "--mem=0",
    "--overlap",
    "--cpu-bind=none",
    "--mpi=none",
    "--input=none",
    "--export=ALL",
    "--gres=gpu:8",
    "--exact",
    "--kill-on-bad-exit=0",
    "--wait=0",
    "--unbuffered",
    "--no-kill",
    sys.executable,
    "-P",
    "-X",
    "slurm_ft",
    "-m",
    "slurm_ft.agent.main",
    "--run-dir=/runs/my run (v2)",
    "--replica=3",
    "--step=2",
    "--hosts=node[01-02,04]",
]

HOSTILE = {
    # RW-17: left from an outer interactive job
    "SLURM_MEM_PER_CPU": "4000", "SLURM_MEM_PER_NODE": "9", "SLURM_MEM_PER_GPU": "1",
    # RW-22: two variables that contradict --cpus-per-task, so that srun refuses
    "SLURM_CPUS_PER_TASK": "2", "SLURM_TRES_PER_TASK": "cpu:1", "SLURM_NTASKS_PER_GPU": "1",
    # options of srun that a site or a user may have exported
    "SLURM_WAIT": "30", "SLURM_KILL_BAD_EXIT": "0", "SLURM_NO_KILL": "1", "SLURM_DISTRIBUTION": "cyclic",
    "SLURM_EXCLUSIVE": "1", "SLURM_CPU_BIND": "cores", "SLURM_GPUS": "1", "SLURM_GRES": "gpu:1", "SLURM_THREADS": "1",
    "SLURM_UNBUFFEREDIO": "0", "SLURM_EXPORT_ENV": "NONE", "SLURM_EXIT_ERROR": "1", "SLURM_STEP_ID": "0",
    "SLURM_HINT": "nomultithread", "SLURM_NTASKS": "1", "SLURM_NNODES": "1", "SLURM_JOB_NODELIST": "node9",
    "SLURM_WORKING_DIR": "/", "SLURM_TIMELIMIT": "1", "SLURM_LABELIO": "1", "SRUN_CONTAINER": "x",
    "SBATCH_EXPORT": "NONE", "SRUN_CPUS_PER_TASK": "3", "SLURM_OOM_KILL_STEP": "1",
}  # fmt: skip
INHERITED = {"SLURM_CONF": "/cm/slurm.conf", "SLURM_JOB_ID": "4711", "SLURM_CLUSTERS": "a", "PATH": "/bin", "LANG": "C",
        "SLURM_ARRAY_TASK_ID": "3"}  # fmt: skip


def test_the_command_line_of_a_step() -> None:
    assert step_argv(REQUEST, ALLOCATION) == GOLDEN


def test_a_step_without_gpus_asks_for_none() -> None:
    assert [arg for arg in step_argv(REQUEST, JobAllocation("4711", 72)) if "gpu" in arg] == []


@pytest.mark.parametrize(
    "option",
    ["--wait=", "--kill-on-bad-exit=", "--cpus-per-task=", "--mem=", "--ntasks=", "--ntasks-per-node=", "--nodes=",
     "--nodelist=", "--cpu-bind=", "--mpi=", "--export=", "--input=", "--unbuffered", "--overlap", "--exact"],
)  # fmt: skip
def test_site_dependent_options_are_explicit(option: str) -> None:
    assert len([arg for arg in step_argv(REQUEST, ALLOCATION) if arg.startswith(option)]) == 1


@pytest.mark.parametrize(("hosts", "survives"), [(("a",), False), (("a", "b"), True)])
def test_a_step_of_several_hosts_survives_the_loss_of_one(hosts, survives):
    assert ("--no-kill" in step_argv(replace(REQUEST, hosts=hosts), ALLOCATION)) is survives


def test_srun_inherits_the_cluster_but_no_options() -> None:
    result = step_environment({**HOSTILE, **INHERITED, "SLURM_FT_ADDRESS": "10.0.0.1"}, "/runs/x")
    slurm = {name: value for name, value in result.items() if name.startswith(("SLURM_", "SRUN_", "SBATCH_"))}
    assert slurm == {
        "SLURM_CONF": "/cm/slurm.conf",
        "SLURM_JOB_ID": "4711",
        "SLURM_CLUSTERS": "a",
        "SLURM_ARRAY_TASK_ID": "3",
        "SLURM_FT_ADDRESS": "10.0.0.1",
        "SLURM_FT_RUN": "/runs/x",
        "SLURM_EXIT_ERROR": str(EXIT_LAUNCH),
        "SLURM_OOM_KILL_STEP": "0",
    }
    assert (result["PATH"], result["LANG"]) == ("/bin", "C")


def test_only_job_steps_that_may_use_the_fabric_get_a_vni() -> None:
    allocation = replace(ALLOCATION, options=("--network", "single_node_vni", "--gpu-bind=none"))
    keepers = KeeperStepRequest(REQUEST.paths, ("a", "b"), 1, 1.0)
    spare_check, _ = SrunLauncher(allocation).health_check_command("a", "true")
    head = head_argv("a", 2, allocation, [])
    for argv in (keeper_argv(keepers, allocation), head, probe_argv(allocation, "a"), spare_check):
        assert [arg for arg in argv if "vni" in arg] == ["--network=no_vni"]
        assert "--gpu-bind=none" in argv
    assert [arg for arg in step_argv(REQUEST, allocation) if "vni" in arg] == ["single_node_vni"]
    assert step_environment({"SLURM_NETWORK": "job_vni"}, "")["SLURM_NETWORK"] == "job_vni"


def test_no_two_steps_of_a_job_have_the_same_name() -> None:
    paths = RunPaths("/x")
    names = {StepRequest(paths, r, s, ("a",)).name for r in range(12) for s in range(12)}
    assert len(names) == 144


@pytest.mark.parametrize(
    ("environ", "cpus", "gpus"),
    [
        ({"SLURM_JOB_CPUS_PER_NODE": "72(x2),36", "SLURM_GPUS_ON_NODE": "4"}, 36, 4),
        ({"SLURM_JOB_CPUS_PER_NODE": "8"}, 8, 0),
        ({"SLURM_CPUS_ON_NODE": "6", "SLURM_GPUS_ON_NODE": ""}, 6, 0),
        ({"SLURM_JOB_CPUS_PER_NODE": "16(x3)", "SLURM_CPUS_ON_NODE": "4"}, 16, 0),
        ({}, 1, 0),
    ],
)
def test_step_requests_the_resources_of_the_smallest_node(environ: dict[str, str], cpus: int, gpus: int) -> None:
    assert allocation_from({"SLURM_JOB_ID": "1", **environ}) == JobAllocation("1", cpus, gpus)


def test_step_log_is_in_the_replica_directory() -> None:
    assert Path("/runs/my run (v2)/replicas/3/step_2.log") == REQUEST.log


@pytest.mark.parametrize(
    ("code", "expected"), [(None, "ended"), (0, "exited with code 0"), (3, "exited with code 3"),
                        (-9, "was killed by SIGKILL"), (-40, "was killed by signal 40")]
)  # fmt: skip
def test_describe_exit(code: int | None, expected: str) -> None:
    assert describe_exit(code) == expected
