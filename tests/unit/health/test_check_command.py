from __future__ import annotations

import json
from pathlib import Path

from click.testing import CliRunner

from slurm_ft.cli import cli
from tests.unit.health.environment import CLEAN


def test_command_prints_one_line_per_fault(tmp_path: Path) -> None:
    run = CliRunner()
    good = run.invoke(cli, ["check", "--storage", "--shared", str(tmp_path)], env=CLEAN)
    assert (good.exit_code, good.output) == (0, "")
    bad = run.invoke(cli, ["check", "--gpus", "64", "--storage", "--shared", "/proc", "--node"], env=CLEAN)
    assert bad.exit_code == 1
    lines = bad.output.splitlines()
    assert all(line.startswith("ERROR: ") for line in lines)
    assert "ERROR: 0 of 64 GPUs were found" in lines
    assert any(line.startswith("ERROR: the run folder /proc cannot be written") for line in lines)
    value = json.loads(run.invoke(cli, ["check", "--gpus", "64", "--json"], env=CLEAN).output)
    assert value["schema"] == 1 and {"host": "", "fault": "0 of 64 GPUs were found"} in value["faults"]


def test_expected_gpus_come_from_option_job_or_site() -> None:
    run = CliRunner()
    site = {**CLEAN, "SLURM_FT_SITE": "lumi-g"}
    assert "0 of 8 GPUs" in run.invoke(cli, ["check"], env=site).output
    assert "GPUs" not in run.invoke(cli, ["check"], env={**site, "SLURM_JOB_ID": "1"}).output
    in_a_job = {**site, "SLURM_JOB_ID": "1", "SLURM_GPUS_ON_NODE": "4"}
    assert "0 of 4 GPUs" in run.invoke(cli, ["check"], env=in_a_job).output
    assert "GPUs" not in run.invoke(cli, ["check", "--gpus", "0"], env=in_a_job).output


def test_hosts_option_needs_a_job() -> None:
    result = CliRunner().invoke(cli, ["check", "--hosts"], env=CLEAN)
    assert result.exit_code == 2 and "not inside a Slurm job" in result.output
