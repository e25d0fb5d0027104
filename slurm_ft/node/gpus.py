"""Discovers this node's GPUs and the processes that hold their memory.

AMD data comes from `/sys/class/kfd` and the PCI device's `mem_info_vram_*` files, NVIDIA data from `nvidia-smi`. GPUs
are identified by PCI bus ID, because device indexes differ between processes. Unreadable sources are skipped.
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
IDLE_BYTES = 512 * MIB
"""GPU memory that the driver may use on an idle GPU. NVIDIA's resiliency extension waits for the same threshold
before it restarts a job."""


@dataclass(frozen=True)
class Gpu:
    """A GPU. `bytes` is its total memory and `used` the memory in use. `platform` is 'rocm' or 'cuda'."""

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
    """A process that holds `bytes` of memory on a GPU."""

    pid: int
    bus_id: str
    bytes: int


def bus_id(text: str) -> str:
    """Normalizes a PCI bus ID: `00000000:C1:00.0` and `c1:00.0` both become `0000:c1:00.0`."""
    match = re.fullmatch(r"(?:([0-9a-f]{4,8}):)?([0-9a-f]{2}):([0-9a-f]{2})\.([0-7])", text.strip().lower())
    if match is None:
        raise ValueError(f"{text!r} is not a PCI bus ID")
    return f"{int(match[1] or '0', 16):04x}:{match[2]}:{match[3]}.{match[4]}"


def amd_gpus(root: Path = Path("/")) -> list[Gpu]:
    """Returns the node's AMD GPUs in KFD order, regardless of *_VISIBLE_DEVICES."""
    return [gpu for _, gpu in _amd_nodes(root)]


def amd_holders(root: Path = Path("/")) -> list[Holder]:
    """Returns the processes that hold AMD GPU memory. The PIDs are the host's, even inside a container."""
    buses = {gpu_id: gpu.bus_id for gpu_id, gpu in _amd_nodes(root)}
    result = []
    for path in sorted((root / "sys/class/kfd/kfd/proc").glob("*/vram_*")):
        gpu_id = path.name.removeprefix("vram_")
        pid = path.parent.name
        used = _read_int(path)
        if pid.isdigit() and gpu_id in buses and used:
            result.append(Holder(int(pid), buses[gpu_id], used))
    return sorted(result, key=lambda holder: (holder.bus_id, holder.pid))


def _amd_nodes(root: Path) -> list[tuple[str, Gpu]]:
    """Returns (KFD GPU ID, GPU) for each GPU in the KFD topology."""
    nodes = (root / "sys/class/kfd/kfd/topology/nodes").glob("*")
    result = []
    for node in sorted((path for path in nodes if path.name.isdigit()), key=lambda path: int(path.name)):
        gpu_id = read_kernel_file(node / "gpu_id")
        properties = _read_properties(node / "properties")
        if gpu_id in ("", "0") or not properties.get("location_id", "").isdigit():
            continue
        location = int(properties["location_id"])
        domain = int(properties.get("domain", "0"))
        bus = f"{domain:04x}:{location >> 8 & 0xFF:02x}:{location >> 3 & 0x1F:02x}.{location & 7}"
        device = root / "sys/bus/pci/devices" / bus
        sizes = _read_int(device / "mem_info_vram_total"), _read_int(device / "mem_info_vram_used")
        result.append((gpu_id, Gpu(bus, read_kernel_file(node / "name") or "AMD GPU", *sizes, platform="rocm")))
    return result


def _read_properties(path: Path) -> dict[str, str]:
    """Reads a KFD file that has a name and a value on each line."""
    lines = (line.split() for line in read_kernel_file(path).splitlines())
    return {words[0]: words[1] for words in lines if len(words) >= 2}


def read_kernel_file(path: Path) -> str:
    """Returns the stripped content of a sysfs or procfs file, or '' if it is unreadable."""
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return ""


def _read_int(path: Path) -> int:
    text = read_kernel_file(path)
    return int(text) if text.isdigit() else 0


def nvidia_gpus(text: str) -> list[Gpu]:
    """Parses nvidia-smi's output for the SMI_DEVICES query."""
    rows = (row for row in _rows(text, 4) if row[2].isdigit())
    return [Gpu(bus_id(bus), name, int(total) * MIB, _smi_bytes(used), "cuda") for bus, name, total, used in rows]


def nvidia_holders(text: str) -> list[Holder]:
    """Parses nvidia-smi's output for the SMI_PROCESSES query. Unreported sizes (MIG, WSL) become 0."""
    rows = (row for row in _rows(text, 3) if row[0].isdigit())
    return [Holder(int(pid), bus_id(bus), _smi_bytes(used)) for pid, bus, used in rows]


def _smi_bytes(mebibytes: str) -> int:
    return int(mebibytes) * MIB if mebibytes.isdigit() else 0


def _rows(text: str, columns: int) -> Iterable[list[str]]:
    rows = ([cell.strip() for cell in line.split(",")] for line in text.splitlines())
    return (row for row in rows if len(row) == columns)


def _smi(arguments: tuple[str, ...]) -> str:
    """Returns nvidia-smi's output, or '' if it is missing, fails, or hangs because of a broken driver."""
    command = ["nvidia-smi", *arguments]
    try:
        result = subprocess.run(
            command, capture_output=True, text=True, errors="replace", timeout=SMI_TIMEOUT, stdin=subprocess.DEVNULL
        )
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return result.stdout if result.returncode == 0 else ""


def all_gpus(root: Path = Path("/")) -> list[Gpu]:
    """Returns all AMD and NVIDIA GPUs of this node."""
    return amd_gpus(root) + nvidia_gpus(_smi(SMI_DEVICES))


def holders(root: Path = Path("/")) -> list[Holder]:
    """Returns all processes that hold GPU memory on this node."""
    return amd_holders(root) + nvidia_holders(_smi(SMI_PROCESSES))
