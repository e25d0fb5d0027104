"""Prepares an emulated machine with Debian's kernel and two Soft-RoCE cards. It has no link to any network."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import guest_tools

INSTALLED = ("qemu-system-x86", "libfabric1", "libfabric-bin", "ibverbs-providers", "iproute2", "libkmod2", "g++")
MODULES = ("virtio_pci", "9pnet_virtio", "9p", "dummy", "crc32_generic", "rdma_rxe", "rdma_ucm")
SUCCESS = "guest exit code 0"
"""The line that `init` prints if the command has succeeded."""


def install() -> Path:
    """Installs and unpacks what is missing, and returns the root of the unpacked packages."""
    guest_tools.install(INSTALLED)
    listing = subprocess.run(["apt-cache", "depends", "linux-image-amd64"], capture_output=True, text=True)
    kernel = re.search(r"linux-image-\d\S+", listing.stdout)
    if kernel is None:
        sys.exit("error: apt does not know Debian's kernel\nhint: apt-get update")
    return guest_tools.unpack("verbs", (kernel[0], "busybox-static", "kmod"))


def qemu_command(folder: Path, tree: Path, command: Sequence[str], more_folders: Sequence[Path]) -> list[str]:
    """Writes the guest's files to `folder`. Returns a command that boots it, runs `command` and powers it off."""
    folders = [Path("/usr"), Path("/etc/libibverbs.d"), *guest_tools.shared_folders(), *more_folders]
    shares = {f"share{number}": path for number, path in enumerate(folders)}
    (kernel,) = tree.glob("boot/vmlinuz-*")
    qemu = ["qemu-system-x86_64", "-nodefaults", "-no-reboot", "-display", "none", "-serial", "stdio"]
    qemu += ["-accel", "tcg", "-cpu", "Nehalem", "-m", "3G"]  # NumPy needs more than QEMU's default CPU
    qemu += ["-kernel", str(kernel), "-append", "console=ttyS0 loglevel=3 panic=-1 mitigations=off"]
    qemu += ["-initrd", str(_build_initrd(folder / "initrd.d", tree, command, shares))]
    for tag, path in shares.items():
        qemu += ["-virtfs", f"local,path={path},mount_tag={tag},security_model=none,readonly=on,multidevs=remap"]
    return qemu


def _build_initrd(root: Path, tree: Path, command: Sequence[str], shares: dict[str, Path]) -> Path:
    (root / "etc").mkdir(parents=True)
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n")
    (root / "etc/passwd").write_text("root:x:0:0::/tmp:/bin/sh\n")
    (root / "shares").write_text("".join(f"{tag} {path}\n" for tag, path in shares.items()))
    (root / "command").write_text(shlex.join(command))
    shutil.copy("/etc/ld.so.cache", root / "etc")
    shutil.copy(Path(__file__).with_name("init"), root)
    guest_tools.copy_modules(root / "modules", tree, MODULES)
    return guest_tools.pack_initrd(root, tree)
