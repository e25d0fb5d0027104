"""SLURM_FT_LOG_LEVEL, tested in subprocesses because audit hooks cannot be removed."""

import subprocess
import sys

import pytest

from slurm_ft.util.log_level import _describe


def run_cli(tmp_path, level):
    argv = [sys.executable, "-c", "from slurm_ft.cli import main; main()", "config", "--slurm"]
    return subprocess.run(
        argv, env={"PATH": str(tmp_path), "SLURM_FT_LOG_LEVEL": level}, capture_output=True, text=True
    )


@pytest.mark.parametrize("level", ["debug", "INFO", ""])
def test_only_debug_logs_slurm_commands(tmp_path, level):
    assert run_cli(tmp_path, level).stderr.count("running squeue --version") == (level == "debug")


def test_unknown_level_is_a_usage_error(tmp_path):
    result = run_cli(tmp_path, "loud")
    assert result.returncode == 2
    assert "use one of debug" in result.stderr


def test_variable_values_are_not_logged():
    assert _describe(["srun", "--nodes=2", "--export=ALL,HF_TOKEN=abc"]) == "srun --nodes=2 --export=ALL,HF_TOKEN=..."
    assert _describe(["curl", "--user", "me:abc"]) == "curl"
