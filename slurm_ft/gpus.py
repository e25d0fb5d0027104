"""The GPUs of this host: which there are and who holds their memory, and which of them each rank sees.

AMD: `/sys/class/kfd` (devices, and which process holds how much memory on which) and `mem_info_vram_*` of the PCI
device. NVIDIA: `nvidia-smi`. Devices are named by bus id: an index means something else in each process. Looking never
fails: what cannot be had is said in words.

Slurm masks a step's GPUs in the variables of MASKS, and with cgroups it also renumbers them from 0. A rank must see all
of its host's share: NCCL and RCCL reach a peer's GPU directly only when that device is visible too. So a rank gets no
mask of its own; it is told its device as an index into what the step sees.

Masks stack on ROCm: `HIP_VISIBLE_DEVICES`, or where that is empty `CUDA_VISIBLE_DEVICES`, counts what
`ROCR_VISIBLE_DEVICES` left. Slurm without autodetection writes one list into several of them, and `4,5,6,7` inside
`4,5,6,7` selects nothing. Such copies are removed. A mask that differs was made on purpose, and is kept.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

SMI_TIMEOUT = 20
SMI_DEVICES = ("--query-gpu=pci.bus_id,name,memory.total,memory.used", "--format=csv,noheader,nounits")
SMI_PROCESSES = ("--query-compute-apps=pid,gpu_bus_id,used_memory", "--format=csv,noheader,nounits")
MIB = 1 << 20


@dataclass(frozen=True)
class Gpu:
    """One GPU as the machine sees it."""

    bus_id: str
    name: str
    bytes: int
    used: int
    platform: str

    @property
    def free(self) -> int:
        return max(self.bytes - self.used, 0)


@dataclass(frozen=True)
class Holder:
    """A process that holds memory of a GPU."""

    pid: int
    bus_id: str
    bytes: int


def bus_id(text: str) -> str:
    """One spelling for all: `00000000:C1:00.0` and `c1:00.0` become `0000:c1:00.0`."""
    match = re.fullmatch(r"(?:([0-9a-f]{4,8}):)?([0-9a-f]{2}):([0-9a-f]{2})\.([0-7])", text.strip().lower())
    if match is None:
        raise ValueError(f"{text!r} is no bus id")
    return f"{int(match[1] or '0', 16):04x}:{match[2]}:{match[3]}.{match[4]}"


def amd_gpus(root: Path = Path("/")) -> list[Gpu]:
    """All AMD GPUs of the machine, whatever the masks of this process say, in KFD's order."""
    return [gpu for _, gpu in _amd_nodes(root)]


def amd_holders(root: Path = Path("/")) -> list[Holder]:
    """Which process holds memory on which AMD GPU. In a container the numbers are those of the host."""
    buses = {number: gpu.bus_id for number, gpu in _amd_nodes(root)}
    found = []
    for path in sorted((root / "sys/class/kfd/kfd/proc").glob("*/vram_*")):
        number, pid = path.name.removeprefix("vram_"), path.parent.name
        used = _read_int(path)
        if pid.isdigit() and number in buses and used:
            found.append(Holder(int(pid), buses[number], used))
    return sorted(found, key=lambda holder: (holder.bus_id, holder.pid))


def _amd_nodes(root: Path) -> list[tuple[str, Gpu]]:
    """(KFD's number of the GPU, the GPU) for each node that is one."""
    nodes = (root / "sys/class/kfd/kfd/topology/nodes").glob("*")
    found = []
    for node in sorted((path for path in nodes if path.name.isdigit()), key=lambda path: int(path.name)):
        number = read_kernel_file(node / "gpu_id")
        facts = dict(
            line.split()[:2] for line in read_kernel_file(node / "properties").splitlines() if len(line.split()) >= 2
        )
        if number in ("", "0") or not facts.get("location_id", "").isdigit():
            continue
        location, domain = int(facts["location_id"]), int(facts.get("domain", "0"))
        place = f"{domain:04x}:{location >> 8 & 0xFF:02x}:{location >> 3 & 0x1F:02x}.{location & 7}"
        device = root / "sys/bus/pci/devices" / place
        sizes = _read_int(device / "mem_info_vram_total"), _read_int(device / "mem_info_vram_used")
        found.append((number, Gpu(place, read_kernel_file(node / "name") or "AMD GPU", *sizes, platform="rocm")))
    return found


def read_kernel_file(path: Path) -> str:
    """What a small file of the kernel's says, '' where it cannot be read."""
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return ""


def _read_int(path: Path) -> int:
    text = read_kernel_file(path)
    return int(text) if text.isdigit() else 0


def nvidia_gpus(text: str) -> list[Gpu]:
    """From the answer to SMI_DEVICES."""
    rows = (row for row in _rows(text, 4) if row[2].isdigit())
    return [
        Gpu(bus_id(bus), name, int(total) * MIB, int(used or 0) * MIB if used.isdigit() else 0, "cuda")
        for bus, name, total, used in rows
    ]


def nvidia_holders(text: str) -> list[Holder]:
    """From the answer to SMI_PROCESSES. A size that the driver does not tell (MIG, WSL) is 0."""
    rows = (row for row in _rows(text, 3) if row[0].isdigit())
    return [Holder(int(pid), bus_id(bus), int(used) * MIB if used.isdigit() else 0) for pid, bus, used in rows]


def _rows(text: str, columns: int) -> Iterable[list[str]]:
    rows = ([cell.strip() for cell in line.split(",")] for line in text.splitlines())
    return (row for row in rows if len(row) == columns)


def _smi(arguments: tuple[str, ...]) -> str:
    """What nvidia-smi prints; nothing when it is not there, fails or hangs, as it does with a broken driver."""
    command = ["nvidia-smi", *arguments]
    try:
        done = subprocess.run(
            command, capture_output=True, text=True, errors="replace", timeout=SMI_TIMEOUT, stdin=subprocess.DEVNULL
        )
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return done.stdout if done.returncode == 0 else ""


def all_gpus(root: Path = Path("/")) -> list[Gpu]:
    """All GPUs of this machine."""
    return amd_gpus(root) + nvidia_gpus(_smi(SMI_DEVICES))


def holders(root: Path = Path("/")) -> list[Holder]:
    """All processes that hold memory of a GPU of this machine."""
    return amd_holders(root) + nvidia_holders(_smi(SMI_PROCESSES))
