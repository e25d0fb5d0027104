"""Finds, kills and throttles the processes of a devcluster.

Every query reads /proc, so a crash leaves no stale state. A process belongs to the cluster in directory F if:

1. It has CLUSTER_TAG=F in its environment: the init processes and daemons. slurmstepd overwrites its environment
   with its title, so its open log file identifies its node.
2. Slurm started it: it has SLURM_CONF=F/slurm.conf and SLURMD_NODENAME. A user's shell has only the former.
3. It descends from a process of kind 1 or 2. This covers cleared environments, since init adopts orphans.
4. It is a Slurm client (srun, salloc, ...) for this cluster, started from outside.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from slurm_ft.errors import UsageError
from slurm_ft.util import procfs
from slurm_ft.util.syscalls import ProcessHandle

CLUSTER_TAG = "SLURM_FT_DEVCLUSTER_MARK"
HOST = "SLURM_FT_DEVCLUSTER_HOST"
DAEMONS = frozenset({"munged", "slurmctld", "slurmscriptd", "slurmd", "slurmdbd", "mariadbd"})
WATCHER = "watcher"  # the value of HOST for the watcher process
CLIENTS = frozenset({"srun", "salloc", "sbatch", "sattach"})
CGROUPS = Path("/sys/fs/cgroup")
CFS_PERIOD = 100_000
"""In microseconds."""
MOVE_ROUNDS = 3
"""Passes over the process list, because a process may fork just before it is moved to another cgroup."""


@dataclass(frozen=True)
class Process:
    """One process of the cluster. `role` is init, watcher, a daemon's name, slurmstepd, job or client."""

    pid: int
    started: int
    role: str
    host: str
    name: str

    def __str__(self) -> str:
        return f"{self.pid} {self.name}"


def find(folder: Path) -> list[Process]:
    """Returns the live processes of the cluster in `folder`, except the caller."""
    rows = {pid: row for pid in procfs.pids() if (row := procfs.live_stat(pid))}
    known: dict[int, Process | None] = {}
    for pid in rows:
        _classify(pid, rows, known, folder)
    return [process for pid, process in known.items() if process is not None and pid != os.getpid()]


def end(select_: Callable[[], Iterable[Process]], deadline: float) -> list[Process]:
    """Kills the processes that `select_` returns until none is left. Returns those that survive the deadline.

    Processes on a crashing node must not react to each other's deaths. So all are stopped first, then killed, children
    before parents: the kernel wakes a stopped orphan with SIGHUP, and srun would then cancel its job step on other
    nodes too. Init processes go last, because they adopt the orphans.
    """
    while left := list(select_()):
        victims = [process for process in left if process.role != "init"] or left
        victims.sort(key=lambda process: -process.pid)
        send(victims, signal.SIGSTOP)
        send(victims, signal.SIGKILL, wait=deadline - time.monotonic())
        if time.monotonic() > deadline:
            return list(select_())
    return []


def send(processes: Iterable[Process], number: int, wait: float = 0.0) -> None:
    """Signals the processes (0 sends nothing), then waits up to `wait` seconds for them to exit."""
    with ExitStack() as stack:
        handles = [stack.enter_context(handle) for process in processes if (handle := _open(process)) is not None]
        for handle in handles:  # keep this loop tight, so the signals arrive together
            handle.send_signal(number)
        deadline = time.monotonic() + wait
        for handle in handles:
            handle.wait(deadline - time.monotonic())


def _open(process: Process) -> ProcessHandle | None:
    try:
        handle = ProcessHandle(process.pid)
    except ProcessLookupError:
        return None
    row = procfs.live_stat(process.pid)
    if row is None or row.started != process.started:
        handle.close()
        return None
    return handle


def _classify(pid: int, rows: dict[int, procfs.Stat], known: dict[int, Process | None], folder: Path) -> Process | None:
    if pid in known:
        return known[pid]
    row = rows.get(pid)
    if row is None:
        return None
    known[pid] = None  # also breaks cycles caused by PID reuse
    parent = _classify(row.parent, rows, known, folder)
    if found := _by_environment(pid, row.name, folder) or _by_parent(row.name, parent):
        role, host = found
        known[pid] = Process(pid, row.started, role, host, row.name)
    return known[pid]


def _by_environment(pid: int, name: str, folder: Path) -> tuple[str, str] | None:
    """Returns the role and the host of a process that belongs to the cluster by itself."""
    if name == "slurmstepd":
        host = _host_by_log(pid, folder)
        return (name, host) if host else None
    try:
        environment = procfs.environ(pid)
    except OSError:
        return None
    if environment.get(CLUSTER_TAG) == str(folder):
        host = environment.get(HOST, "")
        role = name if name in DAEMONS else "watcher" if host == WATCHER else "init"
        return role, host
    if environment.get("SLURM_CONF") != str(folder / "slurm.conf"):
        return None
    if host := environment.get("SLURMD_NODENAME", ""):
        return "job", host
    return ("client", "") if name in CLIENTS else None


def _by_parent(name: str, parent: Process | None) -> tuple[str, str] | None:
    # Children of a client, such as salloc's shell, belong to the user.
    if parent is None or parent.role == "client":
        return None
    role = name if name in DAEMONS or name == "slurmstepd" else "job"
    return role, parent.host


def _host_by_log(pid: int, folder: Path) -> str:
    """Returns the node whose log file this process has open, or ''."""
    start = f"{folder}/log/"
    targets = procfs.descriptors(pid).values()
    logs = [target.removesuffix(" (deleted)") for target in targets if target.startswith(start)]
    return logs[0].removeprefix(start).removesuffix(".log") if logs else ""


def throttle(name: str, cpus: float, pids: Callable[[], Iterable[int]]) -> None:
    """Moves the processes into a cgroup that limits them and their future children to `cpus` cores."""
    group = _cgroup(name)
    try:
        if group.parent == CGROUPS:
            (CGROUPS / "cgroup.subtree_control").write_text("+cpu")
        group.mkdir(exist_ok=True)
        quota = max(1000, round(cpus * CFS_PERIOD))
        if group.parent == CGROUPS:
            (group / "cpu.max").write_text(f"{quota} {CFS_PERIOD}")
        else:
            (group / "cpu.cfs_period_us").write_text(str(CFS_PERIOD))
            (group / "cpu.cfs_quota_us").write_text(str(quota))
    except OSError as error:
        hint = "this needs root and a writable /sys/fs/cgroup"
        raise UsageError(f"this machine's control groups cannot be used: {error.strerror}", hint) from None
    for _ in range(MOVE_ROUNDS):
        _move(set(pids()) - set(_member_pids(group)), group)


def unthrottle(name: str) -> bool:
    """Removes the quota. Returns whether there was one."""
    group = _cgroup(name)
    if not group.is_dir():
        return False
    for _ in range(MOVE_ROUNDS):
        _move(_member_pids(group), group.parent)
    with suppress(OSError):  # a zombie is still there
        group.rmdir()
    return True


def _move(pids: Iterable[int], group: Path) -> None:
    for pid in pids:
        with suppress(OSError):  # it has ended
            (group / "cgroup.procs").write_text(str(pid))


def _cgroup(name: str) -> Path:
    """Returns the cgroup's directory under cgroup v2 or v1."""
    return (CGROUPS if (CGROUPS / "cgroup.controllers").exists() else CGROUPS / "cpu") / name


def _member_pids(group: Path) -> list[int]:
    return [int(line) for line in (group / "cgroup.procs").read_text().split()]
