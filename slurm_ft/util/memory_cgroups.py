"""Reads the memory controller of cgroup v1 and v2. Tests pass another `root` in place of `/`."""

from __future__ import annotations

import re
from pathlib import Path

UNLIMITED = 1 << 60
"""Limits above this many bytes mean no limit, which cgroup v1 reports as a huge number."""


def enclosing(root: Path) -> list[Path]:
    """Returns the directories of this process's memory cgroup and its ancestors, innermost first."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return []
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers not in ("", "memory") and "memory" not in controllers.split(","):
            continue
        base = root / "sys/fs/cgroup" / ("memory" if controllers else "")
        cgroup = base / path.strip("/")
        ancestors = [group for group in (cgroup, *cgroup.parents) if group == base or base in group.parents]
        groups = [group for group in ancestors if any(path.exists() for path in event_files(group))]
        if groups:
            return groups
    return []


def event_files(group: Path) -> tuple[Path, Path]:
    """Returns the files in which v2 and v1 count OOM kills."""
    return group / "memory.events", group / "memory.oom_control"


def limit(group: Path) -> int:
    """Returns a cgroup's memory limit in bytes, or 0 if there is none."""
    for name in ("memory.max", "memory.limit_in_bytes"):
        size = read_number(group / name, r"^(\d+)$")
        if 0 < size < UNLIMITED:
            return size
    return 0


def unreclaimable(group: Path) -> int:
    """Returns the bytes that a cgroup and its descendants use, without the page cache that the kernel can drop."""
    is_v1 = (group / "memory.limit_in_bytes").exists()
    names = ("total_rss", "total_shmem") if is_v1 else ("anon", "shmem")
    return sum(read_number(group / "memory.stat", rf"^{name} (\d+)$") for name in names)


def read_number(path: Path, pattern: str) -> int:
    """Returns the first group of `pattern` in one of the kernel's files, or 0 if either is missing."""
    try:
        match = re.search(pattern, path.read_text(), re.MULTILINE)
    except OSError:
        return 0
    return int(match.group(1)) if match else 0
