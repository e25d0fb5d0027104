"""Reads what Linux reports about processes in /proc.

Ranks import this module, so it uses only the standard library. A process can exit at any time: functions that describe
one process then raise OSError, and functions that list its relatives or descriptors return what is left. Reading the
memory of a hung process (`argv`, `environ`, `mapped_files`) can block. Tests pass another directory as `proc`.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

ROOT = Path("/proc")


class Stat(NamedTuple):
    """The fields of /proc/PID/stat that slurm-ft uses.

    Attributes:
        name: The name of the executable, truncated to 15 characters.
        state: The state of the main thread, such as R (running), S (sleeping) or Z (zombie).
        parent: The parent's PID.
        threads: The number of threads.
        started: Clock ticks since boot. It tells a process from a later one with the same PID.
    """

    name: str
    state: str
    parent: int
    threads: int
    started: int

    @property
    def is_zombie(self) -> bool:
        """Whether the main thread has exited. Other threads may still hold the process's memory."""
        return self.state in ("Z", "X")

    @property
    def is_stopped(self) -> bool:
        """Whether a signal has stopped it. A debugger's stop is another state."""
        return self.state == "T"


class Usage(NamedTuple):
    """What a process has consumed so far. CPU time and I/O include the children that it has reaped."""

    name: str
    cpu_seconds: float
    reads: int
    bytes_read: int
    writes: int
    bytes_written: int
    major_faults: int
    resident_pages: int
    waits_for_storage: bool


def pids(proc: Path = ROOT) -> list[int]:
    return [int(name) for name in os.listdir(proc) if name.isdigit()]


def stat(pid: int, proc: Path = ROOT) -> Stat:
    fields = _stat_fields(pid, proc)
    return Stat(
        name=fields[2], state=fields[3], parent=int(fields[4]), threads=int(fields[20]), started=int(fields[22])
    )


def live_stat(pid: int, proc: Path = ROOT) -> Stat | None:
    """Returns None if the process has exited."""
    try:
        found = stat(pid, proc)
    except OSError:
        return None
    return None if found.is_zombie else found


def is_running(pid: int, proc: Path = ROOT) -> bool:
    return live_stat(pid, proc) is not None


def usage(pid: int, proc: Path = ROOT) -> Usage:
    fields = _stat_fields(pid, proc)
    io = dict(line.split(": ") for line in _read(pid, "io", proc).splitlines())
    return Usage(
        name=fields[2],
        cpu_seconds=sum(int(fields[number]) for number in (14, 15, 16, 17)) / os.sysconf("SC_CLK_TCK"),
        reads=int(io["syscr"]),
        bytes_read=int(io["rchar"]),
        writes=int(io["syscw"]),
        bytes_written=int(io["wchar"]),
        major_faults=int(fields[12]),
        resident_pages=int(fields[24]),
        waits_for_storage=fields[3] == "D",
    )


def _stat_fields(pid: int | str, proc: Path) -> dict[int, str]:
    """Returns the fields after the PID, numbered as in proc(5). The name may contain spaces and parentheses."""
    before, _, after = _read(pid, "stat", proc).rpartition(")")
    return dict(enumerate([before.partition("(")[2], *after.split()], start=2))


def own_resident_bytes() -> int:
    return int(_stat_fields("self", ROOT)[24]) * os.sysconf("SC_PAGE_SIZE")


def own_argv_addresses() -> tuple[int, int]:
    """Returns where the command line starts and ends in this process's memory, or zeros if the kernel does not say."""
    fields = _stat_fields("self", ROOT)
    return int(fields.get(48, 0)), int(fields.get(49, 0))


def name(pid: int, proc: Path = ROOT) -> str:
    return _read(pid, "comm", proc).strip()


def thread_names(pid: int, proc: Path = ROOT) -> list[str]:
    return [os.fsdecode(path.read_bytes()).strip() for path in (proc / str(pid)).glob("task/*/comm")]


def argv(pid: int, proc: Path = ROOT) -> list[str]:
    """Returns the command line, which is empty for a zombie."""
    text = _read(pid, "cmdline", proc)
    return text.removesuffix("\0").split("\0") if text else []


def environ(pid: int, proc: Path = ROOT) -> dict[str, str]:
    """Returns the environment with which the program was started. Later changes are not visible."""
    entries = (entry.partition("=") for entry in _read(pid, "environ", proc).split("\0"))
    return {key: value for key, equals, value in entries if equals}


def children(pid: int, proc: Path = ROOT) -> list[int]:
    """Returns the children of all threads."""
    found: list[int] = []
    with contextlib.suppress(OSError):
        for thread in os.listdir(proc / str(pid) / "task"):
            found += _thread_children(pid, int(thread), proc)
    return found


def main_thread_children(pid: int, proc: Path = ROOT) -> list[int]:
    return _thread_children(pid, pid, proc)


def _thread_children(pid: int, thread: int, proc: Path) -> list[int]:
    try:
        return [int(child) for child in _read(pid, f"task/{thread}/children", proc).split()]
    except OSError:
        return []


def descendants(pid: int, proc: Path = ROOT) -> list[int]:
    """Returns all descendants, parents first."""
    found: list[int] = []
    for child in children(pid, proc):
        found += [child, *descendants(child, proc)]
    return found


def families(leaders: Collection[int], proc: Path = ROOT) -> set[int]:
    """Returns the living leaders, their descendants, and the orphans in their process groups."""
    found = set()
    parents = {}
    for pid in pids(proc) if leaders else ():
        with contextlib.suppress(OSError):
            fields = _stat_fields(pid, proc)
            if fields[3] in ("Z", "X"):
                continue
            parents[pid] = int(fields[4])
            group = int(fields[5])
            if pid in leaders or group in leaders:
                found.add(pid)
    while more := {pid for pid, parent in parents.items() if parent in found} - found:
        found |= more
    return found


def descriptors(pid: int | str = "self", proc: Path = ROOT) -> dict[int, str]:
    """Maps the open file descriptors to what they refer to, such as a path or `socket:[INODE]`."""
    targets = {}
    directory = f"{proc}/{pid}/fd"
    with contextlib.suppress(OSError):
        for number in os.listdir(directory):
            with contextlib.suppress(OSError):  # closed since the listing, as is the listing's own descriptor
                targets[int(number)] = os.readlink(f"{directory}/{number}")
    return targets


def mapped_files(pid: int, proc: Path = ROOT) -> dict[str, int]:
    """Maps the paths of the files that a process has mapped to their inodes. Leaves out deleted files."""
    inodes = {}
    for line in _read(pid, "maps", proc).splitlines():
        fields = line.split(None, 5)
        path = fields[5] if len(fields) == 6 else ""
        if path.startswith("/") and not path.endswith(" (deleted)"):
            inodes[path] = int(fields[4])
    return inodes


def cgroups(pid: int, proc: Path = ROOT) -> dict[str, str]:
    """Maps the controllers of each hierarchy ('' for cgroup v2) to the process's cgroup in it."""
    rows = (line.split(":", 2) for line in _read(pid, "cgroup", proc).splitlines())
    return {controllers: path for _, controllers, path in rows}


def pid_in_container(pid: int, proc: Path = ROOT) -> int:
    """Returns the PID in the process's innermost PID namespace."""
    return int(_status(pid, proc).get("NSpid", str(pid)).split()[-1])


def catches_signal(pid: int, number: int, proc: Path = ROOT) -> bool:
    return _mask_contains(_status(pid, proc).get("SigCgt", "0"), number)


def ignores_signal(pid: int, number: int, proc: Path = ROOT) -> bool:
    return _mask_contains(_status(pid, proc).get("SigIgn", "0"), number)


def has_capability(pid: int, number: int, proc: Path = ROOT) -> bool:
    """Returns whether a process has a capability on the whole machine, and not only within a user namespace."""
    is_effective = int(_status(pid, proc).get("CapEff", "0"), 16) & (1 << number)
    return bool(is_effective) and _read(pid, "uid_map", proc).split() == ["0", "0", str(2**32 - 1)]


def _mask_contains(mask: str, number: int) -> bool:
    return bool(int(mask, 16) & (1 << (number - 1)))


def _status(pid: int, proc: Path) -> dict[str, str]:
    rows = (line.partition(":") for line in _read(pid, "status", proc).splitlines())
    return {key: value.strip() for key, _, value in rows}


def _read(pid: int | str, file: str, proc: Path) -> str:
    with open(f"{proc}/{pid}/{file}", "rb", buffering=0) as source:
        return os.fsdecode(source.read())
