"""Gets the guests' kernel and programs from Debian's packages."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from nfs_guests.cluster import ROOT

INSTALLED = ("slurmctld", "slurmd", "slurm-client", "munge", "iproute2", "e2fsprogs", "python3")
"""The guests find these in the machine's /usr."""

UNPACKED = (
    "user-mode-linux",
    "busybox-static",
    "kmod",
    "nfs-common",
    "nfs-kernel-server",
    "rpcbind",
    "libevent-core-2.1-7",
    "libkmod2",
    "libnfsidmap1",
    "libtirpc3",
    "libwrap0",
)
"""Installing these would start an NFS server on the machine."""


def install() -> Path:
    """Installs and unpacks what is missing, and returns the root of the unpacked packages."""
    apt_install = ["bash", "-c", '. scripts/lib.sh && apt_install "$@"', "bash", *INSTALLED]
    if subprocess.run(apt_install, cwd=ROOT).returncode:
        sys.exit("error: the packages for the guests are missing")
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "slurm-ft", "nfs")
    tree = cache / "tree"
    if not tree.exists():
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache) as scratch:
            _download(Path(scratch))
            _unpack(Path(scratch)).rename(tree)  # an interrupted run leaves no partial tree
    return tree


def _download(folder: Path) -> None:
    print("== apt-get download", *UNPACKED, file=sys.stderr)
    if subprocess.run(["apt-get", "download", "-qq", *UNPACKED], cwd=folder).returncode:
        sys.exit("error: the packages for the guests cannot be downloaded\nhint: apt-get update")


def _unpack(folder: Path) -> Path:
    tree = folder / "tree"
    for name in ("bin", "sbin", "lib"):  # the guests get only usr
        (tree / "usr" / name).mkdir(parents=True)
        (tree / name).symlink_to(f"usr/{name}")
    for package in folder.glob("*.deb"):
        archive = subprocess.check_output(["dpkg-deb", "--fsys-tarfile", package])
        subprocess.run(["tar", "--extract", "--keep-directory-symlink"], input=archive, cwd=tree, check=True)
    modules = (tree / "usr/lib/uml/modules").rename(tree / "usr/lib/modules")
    (release,) = modules.iterdir()
    subprocess.run(["depmod", "--basedir", tree, release.name], executable=tree / "usr/bin/kmod", check=True)
    return tree
