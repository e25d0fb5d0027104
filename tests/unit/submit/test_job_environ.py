"""Which variables reach a job. On a real Slurm: tests/clusters/slurm/test_hostile_environment.py."""

import json
import os

import pytest
from click.testing import CliRunner

from slurm_ft import env
from slurm_ft.agent.environ import RankContext, rank_environment
from slurm_ft.cli.env import env_command
from slurm_ft.launch.slurm.srun_command import step_environment
from slurm_ft.submit.job_environ import submission_environment, variables_to_drop

JOB = {"SLURM_JOB_ID": "7", "SLURM_MEM_PER_CPU": "4000", "SLURM_ARRAY_JOB_ID": "6", "SLURM_EXPORT_ENV": "NONE",
       "SLURM_CONF": "/cm/slurm.conf", "SLURMD_NODENAME": "n1", "SRUN_CPUS_PER_TASK": "2",
       "SLURM_TRES_PER_TASK": "cpu:1", "SBATCH_EXPORT": "NONE", "SBATCH_TIMELIMIT": "1", "SBATCH_ACCOUNT": "a",
       "SLURM_JWT": "j"}  # fmt: skip
OWN = {"http_proxy": "http://p:1", "CONDA_PROMPT_MODIFIER": "(a b) ", "A B": "x", "NAÏVE": "é", "QUOTES": "'\"`$(x)\n"}


def test_outer_job_variables_are_dropped_but_slurm_access_is_kept() -> None:
    dropped = variables_to_drop(JOB | OWN)
    assert set(JOB) - set(dropped) == {"SLURM_CONF", "SLURM_JWT", "SBATCH_ACCOUNT"}
    assert not set(OWN) & set(dropped)
    assert all(dropped.values())


def test_script_option_drops_its_sbatch_variable() -> None:
    environ = {"SBATCH_ACCOUNT": "a", "SBATCH_PARTITION": "p"}
    assert variables_to_drop(environ, ("--account=b",)) == {"SBATCH_ACCOUNT": "would override the job's own option"}


def test_gpu_and_mpi_variables_are_dropped_only_inside_a_job() -> None:
    chosen = {"HIP_VISIBLE_DEVICES": "1", "ROCR_VISIBLE_DEVICES": "1", "PMI_RANK": "0"}
    assert variables_to_drop(chosen) == {}
    assert set(variables_to_drop({**chosen, "SLURM_JOB_ID": "1"})) == {*chosen, "SLURM_JOB_ID"}


def test_job_submitted_by_a_rank_does_not_inherit_its_identity() -> None:
    context = RankContext(
        "/run", 1, 2, 1, 3, 0, 0, 1, 1, "host", 1, "sock", "http://l", "/e", scratch="/scratch", nodes=("host",)
    )
    rank_environ = rank_environment({"SLURM_JOB_ID": "7"}, context, {})
    rank_environ |= {env.MAJORITY: "2", env.STATE_ADDRESS: "10.0.0.1", env.GIVEN_UP_STEP: "5"}  # the Planner adds these
    rank_environ |= {env.DEFAULT_GLOO: "hsn0"}
    names = {item.name for item in env.VARIABLES if item.set_by == "agent"}
    of_wrappers = {env.TASK: "0@s", env.BASH_ENV: "a.sh", env.PORT_TAKEN: "1"}
    assert names <= set(variables_to_drop(rank_environ | of_wrappers)) | {env.STEP}
    assert variables_to_drop({"RANK": "0", "MASTER_ADDR": "x", env.LIGHTHOUSE: "mine", env.RUNS: "r"}) == {}
    assert "TORCHELASTIC_RUN_ID" in variables_to_drop({"TORCHELASTIC_RUN_ID": "none"})


def test_environment_is_restored_after_a_failed_submission(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SLURM_MEM_PER_CPU", "1")
    before = dict(os.environ)
    with pytest.raises(KeyError), submission_environment():
        assert "SLURM_MEM_PER_CPU" not in os.environ
        raise KeyError
    assert dict(os.environ) == before


def test_env_command_lists_decisions_without_values() -> None:
    secret = {"SLURM_MEM_PER_CPU": "s3cret", "MY_TOKEN": "s3cret", "SLURM_JOB_ID": "7"}
    result = CliRunner().invoke(env_command, ["--json"], env=secret)
    assert result.exit_code == 0, result.output
    assert "s3cret" not in result.stdout and "MY_TOKEN" not in result.stdout
    rows = json.loads(result.stdout)["variables"]
    actions = {(row["into"], row["variable"]): row["what"] for row in rows}
    assert actions["job", "SLURM_MEM_PER_CPU"] == "dropped"
    assert actions["step", "SLURM_MEM_PER_CPU"] == "dropped"
    assert ("step", "SLURM_JOB_ID") not in actions and "SLURM_JOB_ID" in step_environment(secret, "")
    assert actions["rank", "RANK"] == "set"
    assert actions["rank", env.LIGHTHOUSE] == "set-if-unset"
    assert actions["rank", "no_proxy"] == "extended"
    assert all(row["why"] not in ("", "-") for row in rows)


def test_env_command_shows_patterns_outside_a_job() -> None:
    result = CliRunner().invoke(env_command, ["--into", "step"], env={"SLURM_JOB_ID": None})
    assert [line.split()[1] for line in result.stdout.splitlines()[1:4]] == ["SLURM_*", "SRUN_*", "SBATCH_*"]
    assert " rank " not in result.stdout
