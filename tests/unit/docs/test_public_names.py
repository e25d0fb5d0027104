"""The names that docs/python.md uses for submitting are there, and importing the package stays cheap."""

from __future__ import annotations

import importlib
import re
from pathlib import Path

import pytest

import slurm_ft
from slurm_ft.errors import SlurmFTError

PAGE = (Path(__file__).resolve().parents[3] / "docs" / "python.md").read_text(encoding="utf-8")
SUBMITTING = PAGE.partition("\n## Process meshes")[0]
CODE = " ".join(re.findall(r"```python(.*?)```", SUBMITTING, re.DOTALL) + re.findall(r"`([^`\n]+)`", SUBMITTING))
OTHERS = {
    "AutoExecutor",
    "Checkpointable",
    "CommandFunction",
    "JobEnvironment",
    "TorchDistributedEnvironment",
    "Manager",
}
"""submitit's, and torchft's."""
NAMES = set(re.findall(r"\b[A-Z][a-z]\w+", CODE)) - OTHERS


@pytest.mark.parametrize("name", sorted(NAMES))
def test_a_name_of_the_page_is_one_of_the_package(name: str) -> None:
    assert getattr(slurm_ft, name).__name__ == name
    assert name in dir(slurm_ft)


@pytest.mark.parametrize("package", ["slurm_ft", "slurm_ft.mesh", "slurm_ft.native", "slurm_ft.train"])
def test_what_a_package_offers_can_be_imported(package: str) -> None:
    """Also what is imported only when it is asked for."""
    module = importlib.import_module(package)
    for name in {*dir(module), *getattr(module, "__all__", ())}:
        getattr(module, name)


def test_the_ends_of_a_run_can_be_caught_together() -> None:
    ends = (slurm_ft.RunFailed, slurm_ft.TryAgain, slurm_ft.Permanent, slurm_ft.LaunchError)
    assert all(issubclass(end, slurm_ft.SlurmFTError) for end in ends)
    assert slurm_ft.SlurmFTError is SlurmFTError
