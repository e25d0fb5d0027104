"""How this copy of slurm-ft was installed, and the commands that add to it.

slurm-ft is on no package index, so no hint may ask pip for it by name.
"""

from __future__ import annotations

import importlib.util
import os
import re
import shlex
import sys
import sysconfig
from pathlib import Path

PACKAGE = Path(__file__).parents[1]
MANUAL = PACKAGE / "docs"
NEWEST_PYTHON = (3, 14)
NEEDS_OLDER_PYTHON = {"torchtitan": "torchtitan", "monarch": "Monarch"}
"""For each extra that cannot be installed after NEWEST_PYTHON, the library that has no build for it."""


def site_wheel() -> Path | None:
    """Returns the wheel that scripts/install_centre, Spack or EasyBuild has left in the prefix for users to install."""
    # The package is in PREFIX/lib/pythonX.Y/site-packages, or one level deeper in PREFIX/venv.
    for prefix in PACKAGE.parents[3:5]:
        for wheel in (prefix / "share" / "slurm-ft").glob("slurm_ft-*.whl"):
            return wheel
    return None


def install_hint(extra: str, *pip_arguments: str) -> str:
    """Returns a hint that ends with the command that installs an extra of slurm-ft, if this Python can have it.

    `pip_arguments` replace the extra's requirements where slurm-ft is already installed.
    """
    if extra in NEEDS_OLDER_PYTHON and sys.version_info[:2] > NEWEST_PYTHON:
        newest = ".".join(map(str, NEWEST_PYTHON))
        reason = f"{NEEDS_OLDER_PYTHON[extra]} supports Python only up to {newest}"
        return f"{reason}, so install slurm-ft with the extra `{extra}` into an environment with that Python"
    if wheel := site_wheel():
        command = shlex.join(["pip", "install", f"{wheel}[{extra}]"])
        return f"unload the site's slurm-ft, and install a copy into your own environment: {command}"
    arguments = pip_arguments or _requirements(extra)
    if not arguments:
        return f"install slurm-ft from its source, with the extra `{extra}`"
    command = shlex.join([*_pip_install(), *arguments])
    is_virtual = sys.prefix != sys.base_prefix  # elsewhere, pip falls back to the user's home directory
    if is_virtual and not os.access(sysconfig.get_path("purelib"), os.W_OK):
        return f"ask the owner of {sys.prefix} to run: {command}"
    return f"run: {command}"


def native_build_hint() -> str:
    """Returns how to build the native libraries."""
    where = "on a machine with a C++ compiler and this platform's headers"
    script = PACKAGE.parent / "scripts" / "build_native"
    if script.exists():
        return f"{where}, run: {shlex.join([sys.executable, str(script)])}"
    action = "ask your administrator to reinstall" if site_wheel() else "reinstall"
    return f"{action} slurm-ft from its source with SLURM_FT_NATIVE=required, {where}"


def _pip_install() -> list[str]:
    if importlib.util.find_spec("pip") is None:  # uv creates environments without pip
        return ["uv", "pip", "install", "--python", sys.executable]
    return [sys.executable, "-m", "pip", "install"]


def _requirements(extra: str) -> tuple[str, ...]:
    """Returns the requirements of an extra, or none if the package was copied without its metadata."""
    from importlib import metadata  # slow

    try:
        lines = metadata.requires("slurm-ft") or []
    except metadata.PackageNotFoundError:
        return ()
    matches = (re.fullmatch(rf"""(.*?) *(?:;|and) *extra == ["']{extra}["']""", line) for line in lines)
    return tuple(match[1] for match in matches if match and not _is_for_newer_python(match[1]))


def _is_for_newer_python(requirement: str) -> bool:
    oldest = re.search(r"""python_version >= ["']3\.(\d+)""", requirement)
    return oldest is not None and sys.version_info.minor < int(oldest[1])
