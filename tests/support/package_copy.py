"""Copies the package without some of its optional parts."""

import shutil
import sys
from collections.abc import Iterable
from pathlib import Path

from slurm_ft import optional
from slurm_ft.util.installation import PACKAGE

CLI = (sys.executable, "-P", "-m", "run_slurm_ft")
"""Runs the copy's `slurm-ft`, if its folder is on PYTHONPATH."""

HIDE_CHECKOUT = """
import sys as _sys
_sys.meta_path[:] = [each for each in _sys.meta_path if "editable___slurm_ft" not in getattr(each, "__module__", "")]
"""
"""The finder of an editable install would supply the removed packages from the checkout."""


def copy_without(parts: Iterable[optional.Part], folder: Path) -> Path:
    """Creates `folder` for PYTHONPATH, and returns the package in it."""
    package = folder / "slurm_ft"
    shutil.copytree(PACKAGE, package, ignore=shutil.ignore_patterns("docs"))
    for part in parts:
        for module in part.modules:
            path = package.joinpath(*module.split("."))
            if path.is_dir():
                shutil.rmtree(path)
            else:
                path.with_suffix(".py").unlink()
    with open(package / "__init__.py", "a") as file:
        file.write(HIDE_CHECKOUT)
    (folder / "run_slurm_ft.py").write_text("from slurm_ft.cli import main\n\nmain()\n")
    return package
