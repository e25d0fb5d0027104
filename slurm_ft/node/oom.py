"""Reads cgroup memory limits and detects out-of-memory (OOM) kills."""

from __future__ import annotations

import re
from pathlib import Path

UNLIMITED = 1 << 60
"""Limits above this many bytes mean no limit, which cgroup v1 reports as a huge number."""


class OomWatch:
    """Detects OOM kills in the cgroup that the agent shares with its ranks.

    The kernel counts them in `memory.events` (cgroup v2) or `memory.oom_control` (v1). The node-wide count is a
    fallback and only a hint. Tests pass another `root` in place of `/`.
    """

    def __init__(self, root: Path = Path("/")) -> None:
        self._vmstat = root / "proc/vmstat"
        self._groups = _memory_cgroups(root)
        self.reset()

    def reset(self) -> None:
        """Takes the current counts as the baseline for a new attempt."""
        self._before = [_read_kill_count(*_counter_files(group)) for group in self._groups]
        self._host_before = _read_kill_count(self._vmstat)

    def describe_kill(self) -> str:
        """Returns a phrase to follow "rank N was killed" if there was an OOM kill since `reset`, otherwise ''."""
        for group, before in zip(self._groups, self._before, strict=True):
            if _read_kill_count(*_counter_files(group)) > before:
                limit = next((size for cgroup in self._groups if (size := _read_limit(cgroup))), 0)
                return (
                    f"by the OOM killer (the memory limit is {_format_size(limit)})" if limit else "by the OOM killer"
                )
        if _read_kill_count(self._vmstat) > self._host_before:
            return "possibly by the OOM killer (it killed a process on this node during the attempt)"
        return ""


def _memory_cgroups(root: Path) -> list[Path]:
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
        groups = [group for group in ancestors if any(path.exists() for path in _counter_files(group))]
        if groups:
            return groups
    return []


def _counter_files(group: Path) -> tuple[Path, Path]:
    return group / "memory.events", group / "memory.oom_control"


def _read_kill_count(*counters: Path) -> int:
    """Returns the OOM kill count from the first of the files that exists."""
    return next((_read_number(path, r"^oom_kill (\d+)$") for path in counters if path.exists()), 0)


def memory_limit(root: Path = Path("/")) -> int:
    """Returns the lowest memory limit among this process's cgroups in bytes, or 0 if there is none."""
    return min(filter(None, map(_read_limit, _memory_cgroups(root))), default=0)


def available_memory(root: Path = Path("/")) -> int:
    """Returns the bytes that this process can still allocate, within the node's memory and its cgroups' limits."""
    available = 1024 * _read_number(root / "proc/meminfo", r"^MemAvailable:\s*(\d+) kB")
    for group in _memory_cgroups(root):
        if limit := _read_limit(group):  # the page cache does not count, because the kernel can reclaim it
            names = ("(?:anon|total_rss)", "total_shmem" if (group / "memory.limit_in_bytes").exists() else "shmem")
            used = sum(_read_number(group / "memory.stat", rf"^{name} (\d+)$") for name in names)
            available = min(available, limit - used)
    return available


def _read_limit(group: Path) -> int:
    """Returns a cgroup's memory limit in bytes, or 0 if there is none."""
    for name in ("memory.max", "memory.limit_in_bytes"):
        size = _read_number(group / name, r"^(\d+)$")
        if 0 < size < UNLIMITED:
            return size
    return 0


def _read_number(path: Path, pattern: str) -> int:
    try:
        match = re.search(pattern, path.read_text(), re.MULTILINE)
    except OSError:
        return 0
    return int(match.group(1)) if match else 0


def _format_size(size: int) -> str:
    return f"{size / (1 << 30):.1f} GiB" if size >= 1 << 30 else f"{size / (1 << 20):.0f} MiB"
