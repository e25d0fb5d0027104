"""The public names are documented."""

from __future__ import annotations

import importlib
import re
from pathlib import Path

import api_page
import pytest

import slurm_ft
from slurm_ft.errors import SlurmFTError
from tests.support.requirements import needs_torchft

ROOT = Path(__file__).resolve().parents[3]
PAGE = (ROOT / "docs" / "jobs.md").read_text(encoding="utf-8")
SUBMITTING = PAGE.partition("\n## Submitting from Python")[2].partition("\n## ")[0]
CODE = " ".join(re.findall(r"```python(.*?)```", SUBMITTING, re.DOTALL) + re.findall(r"`([^`\n]+)`", SUBMITTING))
NAMES = set(re.findall(r"\b[A-Z][a-z]\w+", CODE))


@pytest.mark.parametrize("name", sorted({*NAMES, *slurm_ft.__all__}))
def test_a_name_of_the_page_is_one_of_the_package(name: str) -> None:
    assert getattr(slurm_ft, name).__name__ == name
    assert name in dir(slurm_ft)


@pytest.mark.parametrize(
    "package", ["slurm_ft", "slurm_ft.mesh", "slurm_ft.native", pytest.param("slurm_ft.train", marks=needs_torchft)]
)
def test_what_a_package_offers_can_be_imported(package: str) -> None:
    """Also what is imported only when it is asked for."""
    module = importlib.import_module(package)
    for name in {*dir(module), *getattr(module, "__all__", ())}:
        getattr(module, name)


def test_the_ends_of_a_run_can_be_caught_together() -> None:
    ends = (slurm_ft.RunFailed, slurm_ft.TryAgain, slurm_ft.Permanent, slurm_ft.LaunchError)
    assert all(issubclass(end, slurm_ft.SlurmFTError) for end in ends)
    assert slurm_ft.SlurmFTError is SlurmFTError


def test_the_page_has_its_section_on_submitting() -> None:
    assert {"Cluster", "RunSpec"} <= NAMES


def documented_names(text: str) -> dict[str, set[str]]:
    """Maps each path in an API page to its parameters, as `name=`, and its attributes."""
    found = {}
    parent = ""
    for level, name, body in re.findall(r"^(####?) `\w+\.(\S+)`$(.*?)(?=^##|\Z)", text, re.MULTILINE | re.DOTALL):
        parent = name if level == "###" else parent
        signature = body.partition("```python")[2].partition("```")[0]
        attributes = body.partition("\nAttributes:\n\n")[2].partition("\n\n")[0]
        found[name if level == "###" else f"{parent}.{name}"] = {
            *(f"{parameter}=" for parameter in re.findall(r"(?:\(|, |    )(\w+): ", signature)),
            *re.findall(r"^    (\w+) = ", signature, re.MULTILINE),
            *re.findall(r"^- `(\w+)`", attributes, re.MULTILINE),
        }
    return found


def listed_names() -> dict[str, set[str]]:
    return documented_names("".join(path.read_text(encoding="utf-8") for path in ROOT.glob("docs/api-*.md")))


def test_every_export_is_in_the_reference() -> None:
    exports = {
        f"{package}.{name}"
        for package in ("mesh", "monarch", "native", "train", "train.ft", "train.local_sgd")
        for name in api_page.find(ROOT, package).exports
    }
    unlisted = {path for path in exports - listed_names().keys() if not api_page.find(ROOT, path).is_attribute}
    assert unlisted == {"mesh.Region"}
