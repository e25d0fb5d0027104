"""The map of the source in CONTRIBUTING.md matches the package."""

import re
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
PACKAGE = ROOT / "slurm_ft"
SOURCE_MAP = (
    (ROOT / "CONTRIBUTING.md").read_text().partition("\n## Source layout\n")[2].partition("\n## Conventions")[0]
)


def paths(text):
    return re.findall(r"`([\w./]*(?:/[\w.]*|\.py))`", text)


def test_every_named_path_exists():
    named = set(paths(SOURCE_MAP)) - {"slurm_ft/", "tests/unit"}
    assert "train/recovery/resume.py" in named
    assert [path for path in sorted(named) if not (PACKAGE / path).exists()] == []


@pytest.mark.parametrize("prefix", ["", "train/"])
def test_tables_list_every_package_in_the_order_of_the_layers(prefix):
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    container = f"slurm_ft/{prefix}".strip("/").replace("/", ".")
    (layers,) = (contract["layers"] for contract in contracts if contract.get("containers") == [container])
    packages = [
        f"{prefix}{name}/" for name in re.findall(r"\w+", " ".join(layers)) if (PACKAGE / prefix / name).is_dir()
    ]

    first_cells = re.findall(r"^\|([^|]*)\|", SOURCE_MAP.partition("\n## ")[0], re.MULTILINE)
    listed = [path for path in paths(" ".join(first_cells)) if re.fullmatch(rf"{prefix}\w+/", path)]
    assert listed == packages
