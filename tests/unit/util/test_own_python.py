"""What slurm-ft's own processes import, in a project and an environment that offer modules of the same names."""

from __future__ import annotations

import importlib.machinery
import json
import os
import re
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from slurm_ft.submit.job_request import JOB_ENTRY
from slurm_ft.util.installation import PACKAGE
from slurm_ft.util.own_python import own_python
from tests.support.requirements import needs_torchft

SITE_PACKAGES = sysconfig.get_path("purelib")
THIS_PYTHON = f"lib/python{sysconfig.get_python_version()}/site-packages"
OTHER_PYTHON = "lib/python3.99/site-packages"
CRASH = "raise SystemExit(f'imported {__file__}')"


def offer(folder: Path, *modules: str, source: str = CRASH) -> Path:
    for module in modules:
        file = folder / f"{module}.py"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(source)
    return folder


def output(argv: list[str], folder: Path, *path: Path | str) -> str:
    environ = os.environ | {"PYTHONPATH": ":".join(map(str, path))}
    result = subprocess.run(argv, cwd=folder, env=environ, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return result.stdout.strip()


def own(code: str, folder: Path, *path: Path | str) -> str:
    return output([*own_python(), "-c", f"import slurm_ft\n{code}"], folder, *path)


@pytest.mark.parametrize("entry", ["", ".", "absolute"])
def test_project_replaces_no_module(tmp_path: Path, entry: str) -> None:
    offer(tmp_path, "statistics", "typing", "json", "zmq", "click")
    path = str(tmp_path) if entry == "absolute" else entry
    code = "import statistics, json, zmq, click, os; print(os.environ['PYTHONPATH'])"
    assert own(code, tmp_path, path, SITE_PACKAGES) == f"{path}:{SITE_PACKAGES}"


def test_command_ignores_the_modules_of_another_python(tmp_path: Path) -> None:
    theirs = offer(tmp_path / OTHER_PYTHON, "typing", "statistics", "zmq", "click")
    assert "Usage" in output([str(Path(sys.executable).with_name("slurm-ft")), "run", "--help"], tmp_path, theirs)


def test_pythonpath_supplies_what_is_not_installed(tmp_path: Path) -> None:
    other = offer(tmp_path / OTHER_PYTHON, "dependency")
    module = offer(tmp_path / "module", "dependency", source="print('found')")
    assert own("import dependency", tmp_path, other, module) == "found"


def test_installation_on_pythonpath_keeps_its_dependencies(tmp_path: Path) -> None:
    """As with Spack. Its click must beat the project's, another Python's, and the one in site-packages."""
    project = offer(tmp_path / "project", "click", "statistics")
    other = offer(tmp_path / OTHER_PYTHON, "click")
    dependency = offer(tmp_path / "py-click" / THIS_PYTHON, "click", source="print('ours')")
    offer(dependency, "statistics")
    root = tmp_path / "py-slurm-ft" / THIS_PYTHON
    root.mkdir(parents=True)
    (root / "slurm_ft").symlink_to(PACKAGE)
    code = "import click, statistics; print(slurm_ft.__path__[0])"
    assert own(code, project, project, other, dependency, root) == f"ours\n{root}/slurm_ft"


def test_users_program_keeps_its_path(tmp_path: Path) -> None:
    """Even if an own process starts it, and it imports slurm-ft."""
    program = [sys.executable, "-c", "import slurm_ft, sys; print(sys.path[:2])"]
    assert own(f"import subprocess; subprocess.run({program})", tmp_path, "/theirs") == "['', '/theirs']"


def test_launched_program_loads_slurm_ft_without_the_project(tmp_path: Path) -> None:
    offer(tmp_path, "statistics")
    show = "import atexit, sys; atexit.register(lambda: print(__import__('slurm_ft.mesh.jobs') and sys.path[0]))"
    site = offer(tmp_path / "site", "sitecustomize", source=show)
    assert output([sys.executable, "-m", JOB_ENTRY, "--help"], tmp_path, site).endswith(f"\n{tmp_path}")


@pytest.mark.parametrize("suits", [True, False])
@needs_torchft
def test_lighthouse_is_that_of_the_ranks_if_it_can_load(tmp_path: Path, suits: bool) -> None:
    theirs = offer(tmp_path / "theirs", "torchft/__init__")
    (theirs / "torchft-9.0.dist-info").mkdir()
    suffix = importlib.machinery.EXTENSION_SUFFIXES[0] if suits else ".cpython-399-x86_64-linux-gnu.so"
    (theirs / "torchft" / f"_torchft{suffix}").touch()
    code = """
import json
from slurm_ft.controller.lighthouse.server import extension_path
from slurm_ft.train.patches.versions import find_version
print(json.dumps([str(extension_path().parents[1]), find_version("torchft")]))
"""
    assert json.loads(own(code, tmp_path, theirs)) == [str(theirs) if suits else SITE_PACKAGES, "9.0"]


def test_only_the_users_code_starts_without_own_python() -> None:
    start = re.compile(r'sys\.executable,\s+("-\w",\s+)*"-[mc]",\s+(?!"pip"|"wandb")')
    files = {str(file.relative_to(PACKAGE)) for file in PACKAGE.rglob("*.py") if start.search(file.read_text())}
    assert files == {"mesh/actors/host.py", "mesh/program_parent.py", "monarch/rank.py"}
