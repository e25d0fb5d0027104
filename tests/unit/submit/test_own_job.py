"""The job that --replenish derives from the head's own, and what `slurm-ft run` does in it."""

import os
import sys
from dataclasses import replace
from unittest.mock import Mock

import pytest

from slurm_ft import env
from slurm_ft.controller.replacement_job import EarlierRun, ReplacementJob
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.errors import LaunchError, SpecError, UsageError
from slurm_ft.head import session
from slurm_ft.join import replacement
from slurm_ft.node.rank_command import MESH_WORKER
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm import rows
from slurm_ft.submit import own_job
from tests.unit.submit.command_line import call

SPEC = RunSpec("train", ReplicaSpec(("python", "train.py", "--lr=2")), replicas=2, policy=Policy(replenish=True))
SHOWN = """JobId=7 JobName=train
   Priority=1 Nice=0 Account=lab QOS=(null)
   RunTime=00:00:00 TimeLimit=1-00:00:00 TimeMin=N/A
   Partition=gpu AllocNode:Sid=login:2042
   OverSubscribe=OK Contiguous=0
   Command=/home/a/job.sh Account=other
   WorkDir=/home/a/my runs
"""
TWO_NODES = {"SLURM_JOB_NUM_NODES": "2"}


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"replicas": 1}, "this run has one"),
        ({"cluster": "local"}, "this run is local"),
        ({"cluster": "kubernetes"}, "Kubernetes replaces lost nodes"),
        ({"replica": ReplicaSpec((sys.executable, *MESH_WORKER))}, "does not suit a mesh"),
        ({"replica": ReplicaSpec((sys.executable, "-m", "slurm_ft.submitit_plugin.task"))}, "a submitit function"),
    ],
)
def test_option_is_refused_where_it_cannot_work(changes, reason):
    with pytest.raises(SpecError, match=reason):
        replace(SPEC, **changes).validate()


def test_relaunch_as_one_replica_drops_the_option():
    assert not SPEC.with_replicas(1).validate().policy.replenish


def test_option_is_refused_before_the_queue(tmp_path):
    script = tmp_path / "job.sh"
    script.write_text("#!/bin/bash\n#SBATCH -N2\nexec slurm-ft run --replicas 1 -- true\n")
    for arguments in ([str(script)], ["--", "true"]):
        result = call("submit", "--dry-run", "--replenish", *arguments)
        assert result.exit_code == 2 and "this run has one" in result.stderr


def test_allocation_without_a_script_is_refused_only_with_the_option(tmp_path, monkeypatch):
    monkeypatch.setattr(own_job, "fetch_job_script", lambda environ: None)
    assert own_job.job_of_script(RunPaths(tmp_path), replace(SPEC, policy=Policy())) is None
    with pytest.raises(UsageError, match="this allocation has none"):
        own_job.job_of_script(RunPaths(tmp_path), SPEC)


def test_granted_options_override_the_scripts_and_those_of_one_job_are_dropped():
    requested = {"partition": "a,b", "array": "1-3", "dependency": "afterany:6", "signal": "B:USR2", "network": "x"}
    assert own_job.inherited_options(requested, rows.job_fields(SHOWN), TWO_NODES) == {
        "partition": "gpu",
        "account": "lab",
        "time": "1-00:00:00",
        "chdir": "/home/a/my runs",
        "network": "x",
        "export": "ALL",
    }


@pytest.mark.parametrize(
    ("requested", "granted", "environ", "expected"),
    [
        ({"gpus-per-node": "1"}, {"TresPerNode": "gres:gpu:a100:4"}, {}, {"gres": "gpu:a100:4"}),
        ({}, {"TresPerNode": "gres/gpu=4,gres/nvme:1"}, {}, {"gres": "gpu:4,nvme:1"}),
        ({"gpus": "a100:8"}, {}, {"SLURM_GPUS": "a100:8"}, {"gpus-per-node": "a100:4"}),
        ({}, {}, {"SLURM_NTASKS": "8", "SLURM_GPUS_PER_TASK": "1"}, {"ntasks-per-node": "4", "gpus-per-task": "1"}),
        ({"mem": "1G"}, {}, {"SLURM_MEM_PER_CPU": "512"}, {"mem-per-cpu": "512"}),
        ({}, {"OverSubscribe": "NO"}, {}, {"exclusive": ""}),
        ({}, {"OverSubscribe": "NO", "Exclusive": "NO"}, {}, {}),
    ],
)
def test_each_node_gets_the_same_resources(requested, granted, environ, expected):
    assert own_job.inherited_options(requested, granted, TWO_NODES | environ) == expected | {"export": "ALL"}


def test_job_inherits_the_users_variables_and_the_array_task():
    kept = {"PATH": "/bin", "SLURM_ARRAY_TASK_ID": "3", "SLURM_CONF": "/etc/x"}
    dropped = dict.fromkeys(("SLURM_JOB_ID", env.CHAIN, env.SIGNAL, "SBATCH_CLUSTERS", "CUDA_VISIBLE_DEVICES"), "1")
    assert own_job.inherited_variables(kept | dropped) == kept


@pytest.mark.parametrize(
    ("line", "command", "expected"),
    [
        ("sbatch -C fast ./job.sh --time 3", "/a/job.sh", ({"constraint": "fast"}, ["--time", "3"])),
        ("sbatch -J job.sh job.sh x", "/a/job.sh x", ({"job-name": "job.sh"}, ["x"])),
        ("sbatch -N2 --wrap slurm-ft run --replicas 2", "", ({"nodes": "2"}, [])),
        ("", "/a/job.sh", ({}, [])),
    ],
)
def test_submit_line_is_split_at_the_script(line, command, expected):
    assert own_job.split_submit_line(line, command) == expected


def test_spaces_in_arguments_are_restored_from_the_command():
    assert own_job.regrouped(["a", "b", "c", "d"], ["slurm-ft", "b c"]) == ["a", "b c", "d"]
    assert own_job.regrouped([], ["b c"]) == []


@pytest.fixture
def paths(tmp_path):
    paths = RunPaths(tmp_path / "run")
    session.open_run(paths, SPEC)
    return paths


def stored_job(paths, *earlier_runs, **environ):
    return ReplacementJob("#!/bin/sh\n", [], {}, [], environ, str(paths.root), list(earlier_runs))


def test_site_that_forbids_sbatch_gets_a_warning(paths, tmp_path, capsys):
    sbatch = tmp_path / "sbatch"
    sbatch.write_text('#!/bin/sh\necho "sbatch: error: $1 denied" >&2; exit 1\n')
    sbatch.chmod(0o700)
    job = stored_job(paths, PATH=str(tmp_path))
    session._prepare_replacements(paths, SPEC, job)
    assert "warning: --replenish may not work, because sbatch fails on this node: --test-only denied" in (
        capsys.readouterr().err
    )
    assert ReplacementJob.read(paths) == job


def test_job_that_others_can_write_is_not_submitted(paths):
    stored_job(paths).write(paths)
    paths.replacement_job.chmod(0o666)
    with pytest.raises(LaunchError, match="can be written by all users"):
        ReplacementJob.read(paths)


@pytest.fixture
def take_part(paths, monkeypatch):
    """Returns a function that runs a command in job 9, and says what has happened. The script has used `exec`."""
    monkeypatch.setattr(os, "environ", {"SLURM_JOB_ID": "9", env.REPLENISHED_RUN: str(paths.root)})
    monkeypatch.setattr(replacement, "is_batch_script", lambda environ: True)

    def run(command):
        join = Mock()
        monkeypatch.setattr(replacement.stay, "join", join)
        with pytest.raises(SystemExit) as exit:
            replacement.take_part(command.split())
        return "joined" if join.called else exit.value.code

    return run


def earlier(command, code=0):
    return EarlierRun(command.split()[1], own_job.command_words(command.split(), "7"), code)


def test_earlier_runs_are_passed_over_with_their_exit_codes(paths, take_part):
    stored_job(paths, earlier("python prepare.py --nodes=4", 3), earlier("python train.py --out=a-7")).write(paths)
    assert take_part("python prepare.py --nodes=1") == 3
    assert take_part("srun -N1 python train.py --out=a-9") == 0
    assert take_part("python train.py --lr=2") == "joined"


def test_identical_command_joins_after_as_many_as_were_earlier(paths, take_part):
    command = " ".join(SPEC.replica.command)
    stored_job(paths, earlier(command), earlier(command)).write(paths)
    assert [take_part(command) for _ in range(3)] == [0, 0, "joined"]


def test_script_may_skip_its_earlier_runs_itself(paths, take_part):
    stored_job(paths, earlier("python train.py --lr=1")).write(paths)
    assert take_part("python train.py --lr=2") == "joined"
