"""How much more this process may write to storage, or hold in memory. Tests pass another `root` in place of `/`."""

from __future__ import annotations

import contextlib
import os
import re
import struct
import subprocess
import time
from pathlib import Path
from typing import NamedTuple

from slurm_ft.util import memory_cgroups, syscalls

UNKNOWN = 1 << 62
"""The free space of a file system that does not report it. Only a write can show that something does not fit."""
TOOL_TIMEOUT = 3.0
KIB = 1024
NETWORK_KINDS = frozenset({"nfs", "nfs4", "lustre", "gpfs", "beegfs", "ceph", "wekafs", "panfs"})
_USER_QUOTA = 0
_GROUP_QUOTA = 1
_DQBLK = struct.Struct("=7Q")
"""The first fields of Linux's `struct if_dqblk`."""
_LFS_ROW = re.compile(r"\s(\d+)\*?\s+(\d+)\s+(\d+)\s+(\S+)\s+\d+\*?\s+\d+\s+\d+\s+\S+\s*$", re.MULTILINE)
"""Used KiB, soft limit, hard limit and grace time, followed by the same four for files."""
_NODE_AVAILABLE = re.compile(r" (?:MemFree|Active\(file\)|Inactive\(file\)):\s*(\d+) kB")
"""The free memory of a NUMA node and its page cache, which also spills into a GPU."""


class _Quota(NamedTuple):
    """In bytes. A limit of 0 is none."""

    used: int
    soft_limit: int
    hard_limit: int
    grace_has_expired: bool

    @property
    def free(self) -> int:
        limit = self.soft_limit if self.grace_has_expired and self.soft_limit else self.hard_limit
        return max(0, limit - self.used) if limit else UNKNOWN


class _Mount(NamedTuple):
    kind: str
    device: str


def available_memory(root: Path = Path("/")) -> int:
    """Returns the bytes that this process can still allocate, within the node's memory and its cgroups' limits."""
    available = KIB * memory_cgroups.read_number(root / "proc/meminfo", r"^MemAvailable:\s*(\d+) kB")
    available -= _available_in_devices(root)
    for group in memory_cgroups.enclosing(root):
        if limit := memory_cgroups.limit(group):
            available = min(available, limit - memory_cgroups.unreclaimable(group))
    return max(0, available)


def memory_ceiling(root: Path = Path("/")) -> int:
    """Returns the bytes that this process could add if it were alone, with all swap. More than that cannot fit."""
    meminfo = root / "proc/meminfo"
    limits = [KIB * memory_cgroups.read_number(meminfo, r"^MemTotal:\s*(\d+) kB")]
    limits += map(memory_cgroups.limit, memory_cgroups.enclosing(root))
    swap = KIB * memory_cgroups.read_number(meminfo, r"^SwapTotal:\s*(\d+) kB")
    held = KIB * memory_cgroups.read_number(root / "proc/self/status", r"^RssAnon:\s*(\d+) kB")
    return max(0, min(filter(None, limits), default=UNKNOWN) + swap - held)


def _available_in_devices(root: Path) -> int:
    """Returns the share of MemAvailable in NUMA nodes without CPUs. On a GH200, that is the GPU's memory."""
    kib = 0
    for node in (root / "sys/devices/system/node").glob("node[0-9]*"):
        with contextlib.suppress(OSError):
            if not (node / "cpulist").read_text().strip():
                kib += sum(map(int, _NODE_AVAILABLE.findall((node / "meminfo").read_text())))
    return KIB * kib


def nearest_existing(folder: Path) -> Path:
    """Returns the directory or its closest existing ancestor."""
    return next((path for path in (folder, *folder.parents) if os.path.isdir(path)), folder)


def free_bytes(path: str | os.PathLike[str], root: Path = Path("/")) -> int:
    """Returns what this user may still write under `path`, which need not exist, or UNKNOWN. Never raises.

    It observes user and group quotas on local file systems and Lustre. XFS, ext4 and Lustre report a directory's
    project quota as the size of the file system.
    """
    try:
        folder = nearest_existing(Path(os.path.realpath(path)))
        usage = os.statvfs(folder)
        status = folder.stat()
    except OSError:
        return UNKNOWN
    if usage.f_flag & os.ST_RDONLY:
        return 0
    free = usage.f_bavail * usage.f_frsize if usage.f_blocks else UNKNOWN  # many FUSE file systems report no size
    inherits_group = status.st_mode & 0o2000  # the setgid bit
    group = status.st_gid if inherits_group else os.getegid()
    mount = _mount_of(folder, root)
    if mount.kind == "lustre":
        quotas = [_lustre_quota(folder, "-u", os.geteuid()), _lustre_quota(folder, "-g", group)]
    else:
        owners = {_USER_QUOTA: os.geteuid(), _GROUP_QUOTA: group}
        quotas = [_kernel_quota(folder, mount.device, kind, owner) for kind, owner in owners.items()]
    return min([free, *(quota.free for quota in quotas if quota)])


def is_network_storage(folder: Path, root: Path = Path("/")) -> bool:
    """Returns whether the file system of a resolved path is of a kind that several nodes mount."""
    return _mount_of(folder, root).kind in NETWORK_KINDS


def _mount_of(folder: Path, root: Path) -> _Mount:
    mounts = {}
    with contextlib.suppress(OSError, ValueError):
        for line in os.fsdecode((root / "proc/self/mounts").read_bytes()).splitlines():
            device, point, kind = line.split(" ")[:3]
            mounts[point.replace("\\040", " ")] = _Mount(kind, device)  # a later mount hides an earlier one
    points = map(str, (folder, *folder.parents))
    return next((mounts[point] for point in points if point in mounts), _Mount("", ""))


def _kernel_quota(folder: Path, device: str, kind: int, owner: int) -> _Quota | None:
    try:
        answer = syscalls.get_quota(str(folder), device, kind, owner)
    except OSError:  # usually, quotas are off
        return None
    hard_limit, soft_limit, used, _, _, _, grace_end = _DQBLK.unpack_from(answer)
    return _Quota(used, soft_limit * KIB, hard_limit * KIB, 0 < grace_end <= time.time())


def _lustre_quota(folder: Path, option: str, owner: int) -> _Quota | None:
    output = _output_of(["lfs", "quota", "-q", option, str(owner), str(folder)])
    if output is None:
        return None
    row = _LFS_ROW.search(output)
    if row is None:
        return None
    used, soft_limit, hard_limit = (KIB * int(field) for field in row.groups()[:3])
    return _Quota(used, soft_limit, hard_limit, row[4] in ("none", "expired"))


def _output_of(argv: list[str]) -> str | None:
    """Runs a tool and returns its output, or None if it is missing or too slow."""
    try:
        tool = subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    except OSError:
        return None
    assert tool.stdout is not None
    with tool.stdout:
        try:
            return os.fsdecode(tool.communicate(timeout=TOOL_TIMEOUT)[0])
        except subprocess.TimeoutExpired:
            tool.kill()
    with contextlib.suppress(subprocess.TimeoutExpired):  # a process that waits for a file server may not die
        tool.wait(TOOL_TIMEOUT)
    return None
