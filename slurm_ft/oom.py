from __future__ import annotations

import re
from pathlib import Path

UNLIMITED = 1 << 60
"""A limit above this is none: cgroup 1 writes the largest number of pages."""


class OomWatch:
    """Was a rank killed for lack of memory? The kernel counts such kills per control group (cgroup 2: `memory.events`,
    cgroup 1: `memory.oom_control`), and the agent and its ranks are in one. Where no group tells, the host's count is a
    hint only. `root` is the file system's, for tests."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._host, self._groups = root / "proc/vmstat", _memory_cgroups(root)
        self.begin()

    def begin(self) -> None:
        """Forget what was before: a new attempt starts."""
        self._before = [_read_kill_count(*_counter_files(group)) for group in self._groups]
        self._host_before = _read_kill_count(self._host)

    def words(self) -> str:
        """How the kernel killed for lack of memory since `begin`, or ''."""
        for group, before in zip(self._groups, self._before, strict=True):
            if _read_kill_count(*_counter_files(group)) > before:
                limit = next((size for place in self._groups if (size := _read_limit(place))), 0)
                return (
                    f"for lack of memory ({f'the limit is {_format_size(limit)}' if limit else 'of its control group'})"
                )
        if _read_kill_count(self._host) > self._host_before:
            return "perhaps for lack of memory (the kernel has killed for that on this host meanwhile)"
        return ""


def _memory_cgroups(root: Path) -> list[Path]:
    """The folder of this process's memory group and those above it, the innermost first."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return []
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers not in ("", "memory") and "memory" not in controllers.split(","):
            continue
        base = root / "sys/fs/cgroup" / ("memory" if controllers else "")
        place = base / path.strip("/")
        found = [at for at in (place, *place.parents) if at == base or base in at.parents]
        groups = [at for at in found if any(path.exists() for path in _counter_files(at))]
        if groups:
            return groups
    return []


def _counter_files(group: Path) -> tuple[Path, Path]:
    return group / "memory.events", group / "memory.oom_control"


def _read_kill_count(*counters: Path) -> int:
    """What the first of these files that there is counts."""
    return next((_read_number(path, r"^oom_kill (\d+)$") for path in counters if path.exists()), 0)


def memory_limit(root: Path = Path("/")) -> int:
    """The tightest memory limit of this process's control groups in bytes, 0 for none."""
    return min(filter(None, map(_read_limit, _memory_cgroups(root))), default=0)


def _read_limit(group: Path) -> int:
    """The group's limit in bytes, 0 for none."""
    for name in ("memory.max", "memory.limit_in_bytes"):
        size = _read_number(group / name, r"^(\d+)$")
        if 0 < size < UNLIMITED:
            return size
    return 0


def _read_number(path: Path, pattern: str) -> int:
    try:
        found = re.search(pattern, path.read_text(), re.MULTILINE)
    except OSError:
        return 0
    return int(found.group(1)) if found else 0


def _format_size(size: int) -> str:
    return f"{size / (1 << 30):.1f} GiB" if size >= 1 << 30 else f"{size / (1 << 20):.0f} MiB"
