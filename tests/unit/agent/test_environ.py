from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from slurm_ft import env
from slurm_ft.agent.environ import rank_environment
from slurm_ft.launch.slurm.srun_command import step_environment
from tests.unit.agent.rank_environments import CONTEXT

CONTRACT = {
    "RANK": "9",
    "LOCAL_RANK": "1",
    "WORLD_SIZE": "16",
    "LOCAL_WORLD_SIZE": "8",
    "MASTER_ADDR": "10.0.0.7",
    "MASTER_PORT": "23456",
    "TORCHFT_LIGHTHOUSE": "http://127.0.0.1:4711",
    "REPLICA_GROUP_ID": "2",
    "NUM_REPLICA_GROUPS": "4",
    "SLURM_FT_RUN": "/runs/my run",
    "SLURM_FT_SCRATCH": "/scratch/me",
    "SLURM_FT_REPLICA": "2",
    "SLURM_FT_ATTEMPT": "5",
    "SLURM_FT_SOCKET": "@slurm-ft-1",
    "SLURM_FT_MIN_REPLICAS": "3",
    "TORCHELASTIC_ERROR_FILE": "/runs/my run/errors/2-5-9.json",
    "WANDB_RUN_ID": "my_run-1a2b-2-9",
    "WANDB_RESUME": "allow",
    "WANDB_NAME": "my run replica 2 rank 9",
    "WANDB_RUN_GROUP": "my_run-1a2b",
    "TENSORBOARD_LOGGING_DIR": "/runs/my run/tensorboard/replica_2_rank_9",
}


def test_rank_gets_the_documented_variables() -> None:
    assert rank_environment({}, CONTEXT, {}).items() >= CONTRACT.items()


def test_variables_match_the_registry() -> None:
    named = {variable.name for variable in env.VARIABLES if variable.set_by in ("agent", "srun")}
    named.remove(env.MAJORITY)  # Planner.plans adds it
    named -= {env.TASK, env.BASH_ENV, env.PORT_TAKEN}  # and these, if the command may start a launcher
    named -= {env.STATE_ADDRESS, env.DEFAULT_GLOO}  # and these, if the node has a separate fast network
    named.remove(env.GIVEN_UP_STEP)  # and this, after the controller has given a state up
    extra = {"OMP_NUM_THREADS", "PYTHONUNBUFFERED", "RES_OPTIONS", "RUST_LOG", "THP_MEM_ALLOC_ENABLE", "no_proxy",
             "NO_PROXY", "PATH", "TORCH_NCCL_ENABLE_MONITORING", "HIP_SKIP_ABORT_ON_GPU_ERROR",
             "PYTHONFAULTHANDLER"}  # fmt: skip
    assert set(rank_environment({}, IN_SLURM, {})) == named | extra


def test_nodes_on_one_machine_are_different_hosts_for_nccl():
    context = replace(CONTEXT, host="local2", shares_machine=True)
    assert rank_environment({}, context, {})["NCCL_HOSTID"] == "local2"
    assert rank_environment({"NCCL_HOSTID": "mine"}, context, {})["NCCL_HOSTID"] == "mine"


def test_huge_pages_stay_off_because_they_can_multiply_the_memory_of_small_tensors():
    assert rank_environment({}, IN_SLURM, {})["THP_MEM_ALLOC_ENABLE"] == "0"


@pytest.mark.parametrize(
    "name", ["TORCHFT_LIGHTHOUSE", "REPLICA_GROUP_ID", "NUM_REPLICA_GROUPS", "OMP_NUM_THREADS", "RUST_LOG",
             "PYTHONUNBUFFERED", "RES_OPTIONS", "THP_MEM_ALLOC_ENABLE", "WANDB_RUN_ID", "WANDB_RESUME", "WANDB_NAME",
             "WANDB_RUN_GROUP", "TENSORBOARD_LOGGING_DIR", "HIP_SKIP_ABORT_ON_GPU_ERROR", "PYTHONFAULTHANDLER"]
)  # fmt: skip
def test_exported_values_override_defaults(name: str) -> None:
    assert rank_environment({name: "mine"}, CONTEXT, {})[name] == "mine"
    assert rank_environment({name: ""}, CONTEXT, {})[name] == ""


@pytest.mark.parametrize("name", ["RANK", "WORLD_SIZE", "MASTER_ADDR", "SLURM_FT_ATTEMPT", "TORCHELASTIC_ERROR_FILE"])
def test_outer_launcher_cannot_override_rank_identity(name: str) -> None:
    assert rank_environment({name: "outer"}, CONTEXT, {})[name] == CONTRACT[name]


def test_single_replica_has_no_tracker_group() -> None:
    result = rank_environment({}, replace(CONTEXT, replicas=1, replica=0, rank=0), {})
    assert result["WANDB_NAME"] == "my run"
    assert "WANDB_RUN_GROUP" not in result


def test_spec_overrides_everything() -> None:
    environ = {"OMP_NUM_THREADS": "2", "A": "outer"}
    result = rank_environment(environ, CONTEXT, {"OMP_NUM_THREADS": "9", "A": "it's $HOME", "RANK": "0"})
    assert (result["OMP_NUM_THREADS"], result["A"], result["RANK"]) == ("9", "it's $HOME", "0")


def test_lighthouse_is_unset_without_one() -> None:
    assert env.LIGHTHOUSE not in rank_environment({}, replace(CONTEXT, lighthouse=""), {})


SRUN = {  # task 5 of 4 nodes x 2 tasks, recorded on Slurm 22.05
    "SLURM_PROCID": "5", "SLURM_LOCALID": "1", "SLURM_NODEID": "2", "SLURM_GTIDS": "4,5",
    "SLURM_NTASKS": "8", "SLURM_NPROCS": "8", "SLURM_STEP_NUM_TASKS": "8",
    "SLURM_NTASKS_PER_NODE": "2", "SLURM_TASKS_PER_NODE": "2(x4)", "SLURM_STEP_TASKS_PER_NODE": "2(x4)",
    "SLURM_JOB_NUM_NODES": "4", "SLURM_NNODES": "4", "SLURM_STEP_NUM_NODES": "4",
    "SLURM_JOB_NODELIST": "node[5-8]", "SLURM_NODELIST": "node[5-8]", "SLURM_STEP_NODELIST": "node[5-8]",
}  # fmt: skip
IN_SLURM = replace(CONTEXT, rank=5, local_rank=1, ranks=8, ranks_per_host=2, nodes=("node5", "node6", "node7", "node8"))


def test_srun_variables_describe_the_rank() -> None:
    agent = dict.fromkeys(SRUN, "1") | {"SLURM_JOB_ID": "7", "SLURM_CONF": "/etc/slurm.conf"}
    result = rank_environment(agent, IN_SLURM, {})
    assert result.items() >= (SRUN | {"SLURM_JOB_ID": "7", "SLURM_CONF": "/etc/slurm.conf"}).items()
    assert rank_environment({}, replace(IN_SLURM, ranks=2, rank=1, nodes=("n1",)), {})["SLURM_TASKS_PER_NODE"] == "2"


def test_job_variables_match_plain_srun() -> None:
    batch = {"SLURM_JOB_NAME": "mine", "SLURM_ARRAY_TASK_ID": "3", "SLURM_ARRAY_JOB_ID": "7",
             "SLURM_TMPDIR": "/scratch/7", "SLURM_SUBMIT_DIR": "/home/me"}  # fmt: skip
    by_srun = {"SLURM_JOB_NAME": "sft-r0-s1", "SLURM_CPUS_PER_TASK": "14", "SLURM_GPUS_ON_NODE": "2"}
    result = rank_environment(step_environment(batch, "/r") | by_srun, IN_SLURM, {})
    assert result.items() >= (batch | {"SLURM_CPUS_PER_TASK": "7", "SLURM_GPUS_PER_NODE": "2"}).items()


def test_torchrun_id_is_unset_when_the_job_signal_triggers_checkpoints() -> None:
    assert "TORCHELASTIC_RUN_ID" not in rank_environment({env.SIGNAL: "SIGUSR1@90"}, IN_SLURM, {})
    assert "TORCHELASTIC_RUN_ID" in rank_environment({env.SIGNAL: "B:USR1@90"}, IN_SLURM, {})


def test_registry_lists_the_srun_variables() -> None:
    assert {item.name for item in env.VARIABLES if item.set_by == "srun"} == set(SRUN)


def test_node_lists_are_omitted_without_slurm() -> None:
    result = rank_environment({"PATH": "/bin"}, replace(IN_SLURM, nodes=()), {})
    assert {name for name in result if name in SRUN} == {name for name in SRUN if "NODELIST" not in name}
    assert result["PATH"] == "/bin"


@pytest.mark.parametrize(
    ("options", "tasks"),
    [("hostname", "1"), ("-n 4 hostname", "1"), ("-w n1 hostname", None), ("--overlap -N 2 hostname", None),
     ("--overlap hostname -N 2", "1")],
)  # fmt: skip
def test_srun_wrapper_removes_the_replica_size(tmp_path: Path, options: str, tasks: str | None) -> None:
    (tmp_path / "srun").write_text('#!/bin/sh\nprintf "%s\\n" "$*"; env\n')
    (tmp_path / "srun").chmod(0o755)
    environ = rank_environment({"PATH": f"{tmp_path}:/usr/bin:/bin", "SLURM_JOB_ID": "7"}, IN_SLURM, {})
    argv = ["srun", *options.split(), "a b"]
    out = subprocess.run(argv, env=environ, capture_output=True, text=True, timeout=10, check=True)
    arguments, *lines = out.stdout.splitlines()
    received = dict(line.split("=", 1) for line in lines if "=" in line)
    assert arguments == f"{options} a b"
    assert received["SLURM_JOB_ID"] == "7"
    assert received.get("SLURM_NTASKS") == tasks
    assert not {"SLURM_NPROCS", "SLURM_JOB_NUM_NODES", "SLURM_NTASKS_PER_NODE"} & received.keys()


def test_srun_wrapper_keeps_the_size_of_a_nested_job(tmp_path: Path) -> None:
    (tmp_path / "srun").write_text("#!/bin/sh\nenv\n")
    (tmp_path / "srun").chmod(0o755)
    rank = rank_environment({"PATH": f"{tmp_path}:/usr/bin:/bin", "SLURM_JOB_ID": "7"}, IN_SLURM, {})
    size = {"SLURM_NTASKS_PER_NODE": "3", "SLURM_JOB_NUM_NODES": "5", "SLURM_NTASKS": "15"}
    inherited = {name: value for name, value in rank.items() if not name.startswith("SLURM_")}  # submitit's clean_env
    for outer in (rank, inherited):
        job = outer | size | {"SLURM_JOB_ID": "8"}
        out = subprocess.run(["srun", "true"], env=job, capture_output=True, text=True, timeout=10, check=True).stdout
        assert dict(line.split("=", 1) for line in out.splitlines() if "=" in line).items() >= size.items()


def test_srun_wrapper_reports_missing_srun() -> None:
    environ = rank_environment({"PATH": "/no/such"}, IN_SLURM, {})
    out = subprocess.run(["/bin/sh", "-c", "srun hostname"], env=environ, capture_output=True, text=True, timeout=10)
    assert (out.returncode, out.stderr) == (127, "srun: command not found\n")


def test_torchrun_variables_describe_the_rank() -> None:
    assert rank_environment({"TORCHELASTIC_RUN_ID": "outer"}, IN_SLURM, {}).items() >= {
        "RANK": "5", "LOCAL_RANK": "1", "WORLD_SIZE": "8", "LOCAL_WORLD_SIZE": "2", "GROUP_RANK": "2",
        "GROUP_WORLD_SIZE": "4", "ROLE_NAME": "default", "ROLE_RANK": "5", "ROLE_WORLD_SIZE": "8",
        "TORCHELASTIC_RUN_ID": "my run.2", "TORCHELASTIC_RESTART_COUNT": "4", "TORCHELASTIC_USE_AGENT_STORE": "False",
    }.items()  # fmt: skip


# --- proxies (RW-44) -----------------------------------------------------------------------------------


def no_proxy(environ: dict[str, str], *hosts: str) -> list[set[str]]:
    result = rank_environment(environ, CONTEXT, {}, hosts)
    return [set(result[name].split(",")) for name in ("no_proxy", "NO_PROXY")]


def test_nodes_bypass_the_web_proxy() -> None:
    result = no_proxy({"http_proxy": "http://dead:1"}, "node1", "node2", "10.0.0.7")
    assert result == [{"localhost", "127.0.0.1", "node1", "node2", "10.0.0.7"}] * 2


@pytest.mark.parametrize("name", ["no_proxy", "NO_PROXY"])
def test_user_no_proxy_appears_in_both_spellings(name: str) -> None:
    """Many clients prefer `no_proxy`, which must not hide the user's `NO_PROXY`."""
    assert no_proxy({name: "10.0.0.0/8,wandb.site"}, "node1") == [
        {"10.0.0.0/8", "wandb.site", "localhost", "127.0.0.1", "node1"}
    ] * 2  # fmt: skip


def test_no_proxy_has_no_duplicates() -> None:
    result = rank_environment({"no_proxy": "node1,localhost"}, CONTEXT, {}, ["node1", "node1"])
    assert result["no_proxy"].split(",") == ["node1", "localhost", "127.0.0.1"]


def test_no_proxy_from_the_spec_is_kept() -> None:
    result = rank_environment({}, CONTEXT, {"no_proxy": "mine"}, ["node1"])
    assert {"mine", "node1"} <= set(result["no_proxy"].split(","))
