"""Runs the mesh examples in docs/python.md and docs/meshes.md."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import pytest

from tests.local.running import run_command
from tests.native import toolchain

PAGE = Path(__file__).resolve().parents[2] / "docs" / "python.md"
SECTION = PAGE.read_text(encoding="utf-8").partition("\n## Process meshes")[2].partition("\n## ")[0]
FIRST, NATIVE = re.findall(r"```python\n(.*?)```", SECTION, re.DOTALL)


def output_of(example: str, folder: Path, **variables: str) -> list[str]:
    (folder / "example.py").write_text(example)
    argv = [sys.executable, "example.py"]
    done = run_command(argv, cwd=folder, env=os.environ | variables)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@pytest.mark.compares
def test_example_runs_as_a_script(tmp_path: Path) -> None:
    first, second = output_of(FIRST, tmp_path)
    assert first == "(3, 4.0)" and second.count("8.0") == 4


@pytest.mark.compares
def test_training_example_returns_its_result(tmp_path: Path) -> None:
    (example,) = re.findall(r"```python\n(.*?)```", PAGE.with_name("meshes.md").read_text(), re.DOTALL)
    assert output_of(example.replace("Cluster(", 'Cluster("local", '), tmp_path) == ["500500"]


@pytest.mark.compares
def test_actor_keeps_its_tensor_across_a_restart(tmp_path: Path) -> None:
    native = {"SLURM_FT_NATIVE_LIB": str(toolchain.library("host").parent), "GPU_PLATFORM": "host"}
    assert output_of(NATIVE, tmp_path, **native) == ["2.0 2.0", "4.0 4.0"]
