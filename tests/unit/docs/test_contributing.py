"""The pages for contributors match the package, and GitHub's files match the README."""

import re
import tomllib
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).resolve().parents[3]
PACKAGE = ROOT / "slurm_ft"
ARCHITECTURE = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8")
INDEX = (ROOT / "CODE_INDEX.md").read_text(encoding="utf-8")


def section(page, title):
    return page.partition(f"\n## {title}\n")[2].partition("\n## ")[0]


def paths(text):
    return re.findall(r"`([\w./]*(?:/[\w.]*|\.py))`", text)


def test_every_named_path_exists():
    named = set(paths(ARCHITECTURE + INDEX.partition("\n## Dependencies\n")[0])) - {"slurm_ft/"}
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

    first_cells = re.findall(r"^\|([^|]*)\|", section(INDEX, "Source layout"), re.MULTILINE)
    listed = [path for path in paths(" ".join(first_cells)) if re.fullmatch(rf"{prefix}\w+/", path)]
    assert listed == packages


def test_each_step_of_the_tour_names_what_is_in_its_file():
    tour = section(ARCHITECTURE, "One failure, from the rank to its heal")
    steps = re.findall(r"^\d+\. `(\S+)`: (.*(?:\n +.*)*)", tour, re.MULTILINE)
    assert steps
    assert [path for path, _ in steps] == paths(tour)
    for path, text in steps:
        words = set(re.findall(r"\w+", (PACKAGE / path).read_text(encoding="utf-8")))
        assert set(re.findall(r"`(\w+)`", text)) - words == set(), path


def test_every_package_has_tests_to_run_after_a_change():
    table = (ROOT / "tests/README.md").read_text().partition("### After a change")[2].partition("\n#")[0]
    rows = re.findall(r"^\|(.*)\|(.*)\|$", table, re.MULTILINE)[2:]
    packages = {name for first, _ in rows for name in re.findall(r"`(\S+)`", first)}
    tests = {name for _, second in rows for name in second.strip(" `").split()}

    assert {file.parent.name for file in PACKAGE.glob("*/__init__.py")} <= packages
    assert [name for name in tests if not (ROOT / name).exists()] == []


def test_the_workflow_runs_the_test_command_of_the_readme():
    workflow = yaml.safe_load((ROOT / ".github/workflows/test.yml").read_text())
    assert workflow["jobs"]["quick"]["steps"][-1]["run"] == "scripts/test"


def test_the_bug_report_asks_for_the_training_check():
    _, header, body = (ROOT / ".github/ISSUE_TEMPLATE/bug_report.md").read_text().split("---\n", 2)
    assert {"name", "about"} <= set(yaml.safe_load(header))  # or GitHub does not offer the template
    assert "`slurm-ft check --training`" in body
