"""Checks a node's GPUs, memory, resource limits, folders and leftovers from earlier programs."""

from __future__ import annotations

import contextlib
import os
import re
import resource
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from slurm_ft import env
from slurm_ft.core.memory import MemoryWorkload
from slurm_ft.health.network import has_rdma
from slurm_ft.node import gpus
from slurm_ft.util import procfs
from slurm_ft.util.capacity import nearest_existing

GIB = 1 << 30
MIB = 1 << 20
SHM_WITH_GPUS = GIB
"""Free bytes needed in /dev/shm. NCCL's troubleshooting guide recommends this for containers (--shm-size=1g)."""
SHM_WITHOUT_GPUS = 64 * MIB
STALE_BYTES = 64 * MIB
STALE_NAMES = ("nccl-*", "rccl-*", "torch_*", "sem.mp-*", "sem.loky-*", "psm_*")
"""Name patterns of the shared memory files of NCCL, RCCL, torch and multiprocessing."""
AVAILABLE = re.compile(r"^MemAvailable:\s*(\d+) kB", re.MULTILINE)
CAP_IPC_LOCK = 14
"""The capability that lifts the limit on locked memory. Pods use it, because they cannot set that limit."""
MIN_OPEN_FILES = 4096
"""Lowest acceptable limit on open files. A rank needs one per peer and channel, data loader worker and data shard."""
MIN_FREE_BYTES = GIB
MIN_FREE_INODES = 1000


@dataclass(frozen=True)
class NodeRequirements:
    """What a node must provide to pass its health checks.

    Attributes:
        gpus: The expected number of GPUs, or None to accept any number.
        environ: The environment that ranks will get.
        shared: The run folder, on the shared file system.
        scratch: The scratch directory.
        root: The file system root, which tests replace.
        state: Bytes of model and optimizer state in the node's ranks.
        copies: The number of copies of that state that keepers hold.
        workload: The run that must fit in GPU and host memory.
    """

    gpus: int | None = None
    environ: Mapping[str, str] = field(default_factory=dict)
    shared: str = ""
    scratch: str = ""
    root: Path = Path("/")
    state: float = 0.0
    copies: int = 1
    workload: MemoryWorkload | None = None


def gpu_faults(requirements: NodeRequirements) -> list[str]:
    """Reports missing GPUs and GPU memory used outside this job.

    A keeper in live mode holds GPU memory that the driver attributes to no process once the rank has died. That is not
    a fault. Without such a keeper, a GPU with no known user may have at most `gpus.IDLE_BYTES` in use.
    """
    devices = gpus.all_gpus(requirements.root)
    holders = gpus.holders(requirements.root)
    faults = []
    if requirements.gpus is not None and len(devices) < requirements.gpus:
        faults.append(f"{len(devices)} of {requirements.gpus} GPUs were found")
    job_pids = job_processes(requirements)
    live_keeper = "live" in env.KEEPER_MODES.get(requirements.environ.get(env.KEEPER_MODE, ""), ())
    for gpu in devices:
        users = [item for item in holders if item.bus_id == gpu.bus_id]
        others = [item for item in users if item.pid not in job_pids]
        if others:
            faults += [f"process {item.pid} holds {item.bytes / GIB:.1f} GiB of GPU {gpu.bus_id}" for item in others]
        elif not users and not live_keeper and gpu.used > gpus.IDLE_BYTES:
            faults.append(f"{gpu.used / GIB:.1f} GiB of GPU {gpu.bus_id} are in use by an unknown process")
    return faults


def shm_faults(requirements: NodeRequirements) -> list[str]:
    needed = SHM_WITH_GPUS if requirements.gpus else SHM_WITHOUT_GPUS
    shm = requirements.root / "dev/shm"
    try:
        free = os.statvfs(shm).f_bavail * os.statvfs(shm).f_frsize
    except OSError as error:
        return [f"/dev/shm cannot be used: {error.strerror}"]
    return [f"/dev/shm has {free / MIB:.0f} MiB free, but needs {needed / MIB:.0f} MiB"] if free < needed else []


def _free_host_memory(requirements: NodeRequirements) -> int:
    """Returns the available bytes, within the job's limit."""

    def slurm(name: str) -> int:
        value = requirements.environ.get(f"SLURM_{name}", "")
        return int(value) if value.isdigit() else 0

    meminfo = gpus.read_kernel_file(requirements.root / "proc/meminfo")
    limits = [slurm("MEM_PER_NODE"), *(slurm(f"MEM_PER_{unit}") * slurm(f"{unit}S_ON_NODE") for unit in ("CPU", "GPU"))]
    sizes = [int(kib) * 1024 for kib in AVAILABLE.findall(meminfo)] + [mib * MIB for mib in limits if mib]
    return min(sizes, default=0)


def workload_faults(requirements: NodeRequirements, workload: MemoryWorkload) -> list[str]:
    """Reports GPUs or host memory that are too small for the run."""
    smallest = min((gpu.bytes for gpu in gpus.all_gpus(requirements.root) if gpu.bytes), default=None)
    return workload.shortages(smallest, _free_host_memory(requirements))


def memory_faults(requirements: NodeRequirements) -> list[str]:
    """Reports insufficient memory for a keeper, which holds two snapshots per state: one complete, one being
    written. It leaves half of the free memory to the training."""
    free = _free_host_memory(requirements)
    needed = 2 * requirements.state * requirements.copies
    if 2 * needed <= free:
        return []
    purpose = "two snapshots of its own ranks and two of a neighbor's" if requirements.copies > 1 else "two snapshots"
    limit = f"may take only half of the free {free / GIB:.1f} GiB"
    return [f"a keeper needs {needed / GIB:.1f} GiB of memory for {purpose}, but {limit}"]


def limit_faults(requirements: NodeRequirements) -> list[str]:
    """Reports resource limits that are too low. Ranks inherit the limits of this process."""
    soft = resource.getrlimit(resource.RLIMIT_MEMLOCK)[0]
    with contextlib.suppress(OSError):
        if procfs.has_capability(os.getpid(), CAP_IPC_LOCK, requirements.root / "proc"):
            soft = resource.RLIM_INFINITY
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    return limits_too_low(soft, files, has_rdma(requirements.root))


def limits_too_low(memlock: int, files: int, rdma: bool) -> list[str]:
    """Reports problems with the soft RLIMIT_MEMLOCK (`memlock`, in bytes) and the hard RLIMIT_NOFILE (`files`)."""
    faults = []
    if rdma and memlock != resource.RLIM_INFINITY:
        faults.append(
            f"only {memlock / 1024:.0f} KiB of memory may be locked, but RDMA needs `unlimited` (ulimit -l, "
            "PropagateResourceLimitsExcept=MEMLOCK)"
        )
    if files != resource.RLIM_INFINITY and files < MIN_OPEN_FILES:
        faults.append(f"only {files} files may be open at once (ulimit -Hn), but {MIN_OPEN_FILES} are needed")
    return faults


def folder_faults(folder: str, label: str) -> list[str]:
    """Reports a directory that is not writable or is low on space or inodes. An exceeded quota shows up as a failed
    write. `label` names the directory in messages."""
    path = nearest_existing(Path(folder))
    test_file = path / f".slurm-ft-check-{os.uname().nodename}-{os.getpid()}"
    try:
        test_file.write_bytes(os.urandom(4096))
        with open(test_file, "rb") as file:
            os.fsync(file.fileno())
        usage = os.statvfs(path)
    except OSError as error:
        return [f"the {label} folder {folder} cannot be written: {error.strerror}"]
    finally:
        with contextlib.suppress(OSError):
            test_file.unlink()
    faults = []
    if (free := usage.f_bavail * usage.f_frsize) < MIN_FREE_BYTES:
        faults.append(
            f"the {label} folder {folder} has {free / MIB:.0f} MiB free, but needs {MIN_FREE_BYTES / MIB:.0f} MiB"
        )
    if usage.f_files and usage.f_favail < MIN_FREE_INODES:
        faults.append(f"the {label} folder {folder} has {usage.f_favail} free inodes, but needs {MIN_FREE_INODES}")
    return faults


def process_faults(requirements: NodeRequirements) -> list[str]:
    """Reports ranks and their children that have outlived their agent."""
    return [
        f"process {pid} is left over from attempt {environ.get(env.ATTEMPT)} of a replica of {environ.get(env.RUN)}"
        for pid, parent, environ in _processes(requirements.root)
        if _is_orphaned_rank(parent, environ)
    ]


def _is_orphaned_rank(parent: int, environ: Mapping[str, str]) -> bool:
    return parent == 1 and env.ATTEMPT in environ and env.SOCKET in environ


def stale_faults(requirements: NodeRequirements) -> list[str]:
    """Reports this user's files in /dev/shm that no process has open or mapped."""
    shm = requirements.root / "dev/shm"
    sizes = {}
    for path in (path for name in STALE_NAMES for path in shm.glob(name)):
        with contextlib.suppress(OSError):
            status = path.stat()
            if status.st_size and status.st_uid == os.getuid():
                sizes[path] = status.st_size
    used = _mapped(requirements.root) if sum(sizes.values()) >= STALE_BYTES else set()
    stale = [path for path in sizes if path.name not in used]
    size = sum(sizes[path] for path in stale)
    if size < STALE_BYTES:
        return []
    return [f"{len(stale)} stale files, such as {stale[0].name}, hold {size / MIB:.0f} MiB of /dev/shm"]


def _mapped(root: Path) -> set[str]:
    """Returns the names of the files that any inspectable process has open or has mapped from /dev/shm."""
    names: set[str] = set()
    for process in (root / "proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            names |= {os.path.basename(os.readlink(link)) for link in (process / "fd").iterdir()}
        with contextlib.suppress(OSError):
            lines = (process / "maps").read_text(errors="replace").splitlines()
            names |= {line.rpartition("/")[2] for line in lines if "/dev/shm/" in line}
    return names


def job_processes(requirements: NodeRequirements) -> set[int]:
    """Returns the PIDs of the current job's processes, except orphaned ranks."""
    job = requirements.environ.get("SLURM_JOB_ID", "")
    processes = _processes(requirements.root) if job else ()
    return {
        pid
        for pid, parent, environ in processes
        if environ.get("SLURM_JOB_ID") == job and not _is_orphaned_rank(parent, environ)
    }


def _processes(root: Path) -> Iterator[tuple[int, int, dict[str, str]]]:
    """Yields (PID, parent PID, environment) for each inspectable process."""
    proc = root / "proc"
    for pid in sorted(int(process.name) for process in proc.glob("[0-9]*")):
        with contextlib.suppress(OSError):
            yield pid, procfs.stat(pid, proc).parent, procfs.environ(pid, proc)
