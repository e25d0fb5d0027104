"""What is looked at on one host, each check in a process of its own.

A `stat` on a dead file server does not come back and cannot be killed. So each check runs in a forked process, all at
once, and hands its faults back through a pipe. One that has not answered in time is a fault itself; its process group
gets SIGKILL and is left to the kernel, which nobody waits for.

    node      GPUs there and idle, room in /dev/shm, limits, what ended programs have left behind
    network   the interfaces that the environment names, InfiniBand ports, RCCL's or NCCL's network plugin
    storage   the run folder and the scratch folder: writable, with room

and, when it is asked for, whether the GPUs compute together (collectives.py).
"""

from __future__ import annotations

import contextlib
import os
import re
import resource
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from slurm_ft import env, gpus
from slurm_ft.health.network import has_rdma

GIB = 1 << 30
MIB = 1 << 20
IDLE_BYTES = 512 * MIB
"""Memory of a GPU that may be in use although nobody uses it: drivers keep some. NVIDIA's resiliency extension
waits for less than this before it restarts a job."""
SHM_WITH_GPUS = GIB
"""Room in /dev/shm: what NVIDIA's troubleshooting page for NCCL advises for containers (--shm-size=1g)."""
SHM_WITHOUT_GPUS = 64 * MIB
STALE_BYTES = 64 * MIB
STALE_NAMES = ("nccl-*", "rccl-*", "torch_*", "sem.mp-*", "sem.loky-*", "psm_*")
"""How shared memory of NCCL, RCCL, torch and multiprocessing is called."""
AVAILABLE = re.compile(r"^MemAvailable:\s*(\d+) kB", re.MULTILINE)
MIN_OPEN_FILES = 4096
"""Open files: a rank has a socket for each peer and channel, and one for each worker and shard of data."""


@dataclass(frozen=True)
class NodeRequirements:
    """What a host is held against. `gpus`: None when nobody says how many; `environ`: the ranks' environment; `state`:
    bytes of weights and optimizers of the host's ranks, of which keepers are to hold `copies`."""

    gpus: int | None = None
    environ: Mapping[str, str] = field(default_factory=dict)
    shared: str = ""
    scratch: str = ""
    root: Path = Path("/")
    state: float = 0.0
    copies: int = 1


def gpu_faults(wanted: NodeRequirements) -> list[str]:
    """GPUs that are missing, and those that somebody else uses. A live keeper of the run around us may hold memory of
    a GPU, also after a rank was killed, and is not seen to."""
    found, holders = gpus.all_gpus(wanted.root), gpus.holders(wanted.root)
    faults = []
    if wanted.gpus is not None and len(found) < wanted.gpus:
        faults.append(f"{len(found)} of {wanted.gpus} GPUs are there")
    own = job_processes(wanted)
    kept = "live" in env.KEEPER_MODES.get(wanted.environ.get(env.KEEPER_MODE, ""), ())
    for gpu in found:
        here = [item for item in holders if item.bus_id == gpu.bus_id]
        others = [item for item in here if item.pid not in own]
        if others:
            faults += [f"process {item.pid} holds {item.bytes / GIB:.1f} GiB of GPU {gpu.bus_id}" for item in others]
        elif not here and not kept and gpu.used > IDLE_BYTES:
            faults.append(
                f"{gpu.used / GIB:.1f} GiB of GPU {gpu.bus_id} are in use, and no process is seen to hold them"
            )
    return faults


def shm_faults(wanted: NodeRequirements) -> list[str]:
    needed = SHM_WITH_GPUS if wanted.gpus else SHM_WITHOUT_GPUS
    place = wanted.root / "dev/shm"
    try:
        free = os.statvfs(place).f_bavail * os.statvfs(place).f_frsize
    except OSError as error:
        return [f"/dev/shm cannot be used: {error.strerror}"]
    return [f"/dev/shm has room for {free / MIB:.0f} MiB, and {needed / MIB:.0f} are needed"] if free < needed else []


def memory_faults(wanted: NodeRequirements) -> list[str]:
    """Is there memory for a keeper with snapshots? It holds two of each state, one of which is being written."""
    there = [int(kib) * 1024 for kib in AVAILABLE.findall(gpus.read_kernel_file(wanted.root / "proc/meminfo"))]
    of_job = wanted.environ.get("SLURM_MEM_PER_NODE", "")  # in MiB; 0 is all that there is
    free = min([*there, *(int(number) * MIB for number in [of_job] if number.isdigit() and int(number))], default=0)
    needed = 2 * wanted.state * wanted.copies
    if needed <= free:
        return []
    what = "two snapshots of its own ranks and two of a neighbour's" if wanted.copies > 1 else "two snapshots"
    return [f"a keeper needs {needed / GIB:.1f} GiB of memory for {what}, and {free / GIB:.1f} GiB are free"]


def limit_faults(wanted: NodeRequirements) -> list[str]:
    """Limits of this process, which the ranks will inherit."""
    soft = resource.getrlimit(resource.RLIMIT_MEMLOCK)[0]
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    return limits_too_low(soft, files, has_rdma(wanted.root))


def limits_too_low(memlock: int, files: int, rdma: bool) -> list[str]:
    """`memlock` in bytes and `files` as getrlimit has them, the second as the hard limit."""
    faults = []
    if rdma and memlock != resource.RLIM_INFINITY:
        faults.append(
            f"only {memlock / 1024:.0f} KiB of memory may be locked, and RDMA locks all that it sends (ulimit -l, "
            "PropagateResourceLimitsExcept=MEMLOCK)"
        )
    if files != resource.RLIM_INFINITY and files < MIN_OPEN_FILES:
        faults.append(f"only {files} files may be open at once (ulimit -Hn), and {MIN_OPEN_FILES} are needed")
    return faults


def process_faults(wanted: NodeRequirements) -> list[str]:
    """Ranks of ours, and their children, that have outlived their agent."""
    return [
        f"process {pid} is left over from attempt {facts.get(env.ATTEMPT)} of a replica of {facts.get(env.RUN)}"
        for pid, parent, facts in _processes(wanted.root)
        if _is_orphaned_rank(parent, facts)
    ]


def _is_orphaned_rank(parent: int, facts: Mapping[str, str]) -> bool:
    return parent == 1 and env.ATTEMPT in facts and env.SOCKET in facts


def stale_faults(wanted: NodeRequirements) -> list[str]:
    """Files in /dev/shm of this user that no process has open or mapped."""
    place = wanted.root / "dev/shm"
    files = [path for name in STALE_NAMES for path in place.glob(name)]
    files = [path for path in files if _size(path) and path.stat().st_uid == os.getuid()]
    used = _mapped(wanted.root) if sum(map(_size, files)) >= STALE_BYTES else set()
    stale = [path for path in files if path.name not in used]
    size = sum(map(_size, stale))
    if size < STALE_BYTES:
        return []
    return [f"{len(stale)} files of ended programs, such as {stale[0].name}, hold {size / MIB:.0f} MiB of /dev/shm"]


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0


def _mapped(root: Path) -> set[str]:
    """The names in /dev/shm that a process which we may look into uses."""
    names: set[str] = set()
    for process in (root / "proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            names |= {os.path.basename(os.readlink(link)) for link in (process / "fd").iterdir()}
        with contextlib.suppress(OSError):
            lines = (process / "maps").read_text(errors="replace").splitlines()
            names |= {line.rpartition("/")[2] for line in lines if "/dev/shm/" in line}
    return names


def job_processes(wanted: NodeRequirements) -> set[int]:
    """The processes of this job: what they hold is in use and no fault."""
    job = wanted.environ.get("SLURM_JOB_ID", "")
    found = _processes(wanted.root) if job else []
    return {
        pid for pid, parent, facts in found if facts.get("SLURM_JOB_ID") == job and not _is_orphaned_rank(parent, facts)
    }


def _processes(root: Path) -> list[tuple[int, int, dict[str, str]]]:
    """(number, parent, environment) of each process that we may look into."""
    found = []
    for process in (root / "proc").glob("[0-9]*"):
        try:
            text = (process / "environ").read_bytes().decode(errors="replace")
            parent = int((process / "stat").read_text(errors="replace").rpartition(")")[2].split()[1])
        except (OSError, ValueError, IndexError):
            continue
        facts = dict(item.split("=", 1) for item in text.split("\0") if "=" in item)
        found.append((int(process.name), parent, facts))
    return sorted(found, key=lambda item: item[0])
