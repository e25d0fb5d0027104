"""scripts/constraints.txt, with which a clone installs the same versions on any day."""

from __future__ import annotations

import configparser
import re
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from slurm_ft.train.patches.versions import SUPPORTED_VERSIONS

ROOT = Path(__file__).resolve().parents[3]


def locked(file: str = "constraints.txt") -> dict[str, list[str]]:
    """Each package with its versions: some differ from one Python to the next."""
    versions: dict[str, list[str]] = {}
    for line in (ROOT / "scripts" / file).read_text(encoding="utf-8").splitlines():
        if not line.startswith("#"):
            name, version = line.partition(";")[0].strip().split("==")
            versions.setdefault(name, []).append(version)
    return versions


def required(extras: tuple[str, ...]) -> list[Requirement]:
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg", encoding="utf-8")
    lines = setup["options"]["install_requires"].splitlines()
    for extra in extras:
        lines += setup["options.extras_require"][extra].splitlines()
    needs = [Requirement(line) for line in lines if line.strip() and not line.startswith("#")]
    return [need for need in needs if not need.marker or need.marker.evaluate({"python_version": "3.13"})]


@pytest.mark.parametrize("need", required(("train", "plots", "monarch", "dev")), ids=str)
def test_a_version_is_locked_that_the_metadata_allows(need: Requirement) -> None:
    versions = locked()[re.sub("[-_.]+", "-", need.name.lower())]
    assert versions
    assert all(need.specifier.contains(version) for version in versions), "run scripts/dev/lock"


@pytest.mark.parametrize(
    ("file", "extra"), [("constraints-latest.txt", "dev"), ("constraints-titan.txt", "torchtitan")]
)
def test_latest_versions_are_locked_that_the_metadata_allows(file, extra):
    latest = locked(file)
    for need in required((extra,)):
        versions = latest[re.sub("[-_.]+", "-", need.name.lower())]
        assert all(need.specifier.contains(version) for version in versions), "run scripts/dev/lock"


def test_the_gate_has_the_newest_supported_torchtitan():
    assert locked("constraints-titan.txt")["torchtitan"] == [SUPPORTED_VERSIONS["torchtitan"][-1]]


def test_torch_is_locked_without_the_build_of_one_machine() -> None:
    assert all(re.fullmatch(r"[\d.]+", version) for version in locked()["torch"])
    assert not [name for name in locked() if name.startswith(("nvidia-", "cuda-"))]


@pytest.mark.parametrize("version", ["2.10.0a0+git449b176", "2.11.0+rocm7.1", "2.15.0a0+8145d63.nv26.10", "2.17.0"])
def test_extras_accept_the_torch_of_a_site(version):
    needs = [need for need in required(("torchft", "torchtitan", "train")) if need.name == "torch"]
    assert needs and all(need.specifier.contains(version) for need in needs)


def test_torchft_extra_leaves_transformers_and_triton_alone():
    assert not {need.name for need in required(("torchft",))} & {"torchtitan", "tokenizers", "wandb", "triton"}
