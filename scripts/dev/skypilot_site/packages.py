"""Installs SkyPilot and all that it would download. Nothing here runs or imports it."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import guest_tools

VERSION = "0.14.1"
INSTALLED = (
    *("slurmctld", "slurmd", "slurm-client", "munge", "iproute2"),
    *("openssh-client", "libwrap0", "rsync", "socat", "netcat-openbsd"),
)
WHEELS = ("pip", "setuptools", "wheel", "packaging", "setuptools-scm")
"""SkyPilot needs these to build its own wheel, and for the environment that it gives to tasks."""


def install() -> Path:
    """Returns the cache, with the folders `env`, `wheels` and `sshd`."""
    guest_tools.install(INSTALLED)
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "slurm-ft", f"skypilot-{VERSION}")
    if (cache / "complete").exists():
        return cache
    print(f"== installing SkyPilot into {cache}", file=sys.stderr)
    shutil.rmtree(cache, ignore_errors=True)
    cache.mkdir(parents=True)
    pip = cache / "env/bin/pip"
    _run(cache, sys.executable, "-m", "venv", "env")
    _run(cache, pip, "install", "--quiet", f"skypilot[slurm,remote]=={VERSION}", "uv")
    _run(cache, pip, "download", "--quiet", "--dest=wheels", *WHEELS)
    _run(cache, "apt-get", "download", "-qq", "openssh-server")  # installing it would start a server on the machine
    _run(cache, "dpkg-deb", "--extract", *cache.glob("*.deb"), "sshd")
    (cache / "complete").touch()
    return cache


def _run(folder: Path, *argv: str | Path) -> None:
    if subprocess.run(argv, cwd=folder).returncode:
        sys.exit(f"error: `{' '.join(map(str, argv))}` has failed")
