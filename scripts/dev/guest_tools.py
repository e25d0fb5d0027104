"""Builds Linux guests from Debian's packages, for nfs_check and verbs_check."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def install(packages: Sequence[str]) -> None:
    """Installs the missing packages on the machine, whose /usr the guests share."""
    apt_install = ["bash", "-c", '. scripts/lib.sh && apt_install "$@"', "bash", *packages]
    if subprocess.run(apt_install, cwd=ROOT).returncode:
        sys.exit("error: the packages for the guests are missing")


def unpack(name: str, packages: Sequence[str]) -> Path:
    """Unpacks a kernel, kmod and other packages into the cache `name` if it is empty, and returns their root."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "slurm-ft", name)
    tree = cache / "tree"
    if not tree.exists():
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache) as scratch:
            _download(Path(scratch), packages)
            _extract(Path(scratch)).rename(tree)  # an interrupted run leaves no partial tree
    return tree


def _download(folder: Path, packages: Sequence[str]) -> None:
    print("== apt-get download", *packages, file=sys.stderr)
    if subprocess.run(["apt-get", "download", "-qq", *packages], cwd=folder).returncode:
        sys.exit("error: the packages for the guests cannot be downloaded\nhint: apt-get update")


def _extract(folder: Path) -> Path:
    tree = folder / "tree"
    for name in ("bin", "sbin", "lib"):  # the guests get only usr
        (tree / "usr" / name).mkdir(parents=True)
        (tree / name).symlink_to(f"usr/{name}")
    for package in folder.glob("*.deb"):
        archive = subprocess.check_output(["dpkg-deb", "--fsys-tarfile", package])
        subprocess.run(["tar", "--extract", "--keep-directory-symlink"], input=archive, cwd=tree, check=True)
    modules = tree / "usr/lib/modules"
    if not modules.exists():  # user-mode Linux has its own place for them
        (tree / "usr/lib/uml/modules").rename(modules)
    (release,) = modules.iterdir()
    subprocess.run(["depmod", "--basedir", tree, release.name], executable=tree / "usr/bin/kmod", check=True)
    return tree


def copy_modules(folder: Path, tree: Path, names: Sequence[str]) -> None:
    """Copies kernel modules with their dependencies, numbered in the order in which they load."""
    (release,) = (tree / "usr/lib/modules").iterdir()
    modprobe = ["modprobe", "--dirname", str(tree), "--set-version", release.name, "--show-depends", "--all"]
    listing = subprocess.check_output([*modprobe, *names], executable=tree / "usr/bin/kmod", text=True)
    modules = [line.split()[1] for line in listing.splitlines() if line.startswith("insmod ")]
    folder.mkdir()
    for number, module in enumerate(dict.fromkeys(modules)):
        shutil.copy(module, folder / f"{number:02}.ko")


def shared_folders() -> list[Path]:
    """Returns the directories outside /usr that the guests need. None of them contains another."""
    usr = Path("/usr")
    alternatives = Path("/etc/alternatives")  # Slurm's daemons and a dependency of libfabric are links through it
    wanted = {usr, alternatives, Path(sys.prefix), Path(sys.base_prefix), ROOT}
    return sorted(path for path in wanted - {usr} if wanted.isdisjoint(path.parents))


def pack_initrd(root: Path, tree: Path) -> Path:
    """Adds busybox to the directory `root`, packs it as an initial file system, and returns the archive's path."""
    shutil.copy(tree / "usr/bin/busybox", root)
    names = "\n".join(str(path.relative_to(root)) for path in sorted(root.rglob("*")))
    cpio = [str(root / "busybox"), "cpio", "-o", "-H", "newc"]
    archive = root.with_name("initrd")
    archive.write_bytes(subprocess.check_output(cpio, input=names.encode(), cwd=root, stderr=subprocess.DEVNULL))
    return archive
