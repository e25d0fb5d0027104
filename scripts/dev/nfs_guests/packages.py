"""Gets the guests' kernel and programs from Debian's packages."""

from __future__ import annotations

from pathlib import Path

import guest_tools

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
    guest_tools.install(INSTALLED)
    return guest_tools.unpack("nfs", UNPACKED)
