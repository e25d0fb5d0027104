"""Throttles a devcluster node with a cgroup CPU quota."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from slurm_ft.errors import UsageError

ROOT = Path("/sys/fs/cgroup")
PERIOD = 100_000
"""The CFS period in microseconds."""
ROUNDS = 3
"""Passes over the process list, because a process may fork just before it is moved."""


def throttle(name: str, cpus: float, pids: Callable[[], Iterable[int]]) -> None:
    """Moves the processes into a cgroup that limits them and their future children to `cpus` cores."""
    group = _folder(name)
    try:
        if group.parent == ROOT:
            (ROOT / "cgroup.subtree_control").write_text("+cpu")
        group.mkdir(exist_ok=True)
        quota = max(1000, round(cpus * PERIOD))
        if group.parent == ROOT:
            (group / "cpu.max").write_text(f"{quota} {PERIOD}")
        else:
            (group / "cpu.cfs_period_us").write_text(str(PERIOD))
            (group / "cpu.cfs_quota_us").write_text(str(quota))
    except OSError as error:
        hint = "this needs root and a writable /sys/fs/cgroup"
        raise UsageError(f"this machine's control groups cannot be used: {error.strerror}", hint) from None
    for _ in range(ROUNDS):
        _move(set(pids()) - set(_member_pids(group)), group)


def release(name: str) -> bool:
    """Removes the quota. Returns whether there was one."""
    group = _folder(name)
    if not group.is_dir():
        return False
    for _ in range(ROUNDS):
        _move(_member_pids(group), group.parent)
    with suppress(OSError):  # a zombie is still there
        group.rmdir()
    return True


def _move(pids: Iterable[int], group: Path) -> None:
    for pid in pids:
        with suppress(OSError):  # it has ended
            (group / "cgroup.procs").write_text(str(pid))


def _folder(name: str) -> Path:
    """Returns the cgroup's directory under cgroup v2 or v1."""
    return (ROOT if (ROOT / "cgroup.controllers").exists() else ROOT / "cpu") / name


def _member_pids(group: Path) -> list[int]:
    return [int(line) for line in (group / "cgroup.procs").read_text().split()]
