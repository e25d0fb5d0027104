"""Debian packages for a test, unpacked into a private cache and never installed.

This allows conflicting packages side by side and leaves the machine unchanged.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

DOWNLOAD_SECONDS = 60


def unpacked(*packages: str) -> Path:
    """Returns the root directory of the unpacked packages. Skips the test if they are unavailable."""
    if not (shutil.which("apt-get") and shutil.which("dpkg")):
        pytest.skip(f"apt-get is needed to download {packages[0]}")
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "slurm-ft-tests"
    root = cache / "-".join(packages)
    cache.mkdir(mode=0o700, parents=True, exist_ok=True)
    with open(cache / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Another pytest worker may be fetching the same packages.
        if not root.is_dir():
            _fetch(packages, root)
    return root


def _fetch(packages: tuple[str, ...], root: Path) -> None:
    """Unpacks into a temporary directory and renames it, so that `root` is complete if it exists."""
    with tempfile.TemporaryDirectory(dir=root.parent) as name:
        folder = Path(name)
        argv = ["apt-get", "download", "-qq", *packages]
        try:
            result = subprocess.run(argv, cwd=folder, capture_output=True, text=True, timeout=DOWNLOAD_SECONDS)
        except subprocess.TimeoutExpired:
            pytest.skip(f"{packages[0]} could not be downloaded in {DOWNLOAD_SECONDS} s")
        if result.returncode:
            pytest.skip(f"{packages[0]} cannot be downloaded: {result.stderr.strip().splitlines()[-1]}")
        for package in folder.glob("*.deb"):
            subprocess.run(["dpkg", "-x", package, folder / "root"], check=True)
        (folder / "root").rename(root)
