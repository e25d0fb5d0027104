"""Reads from sysfs which CPUs and network cards are close to a GPU."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from slurm_ft.node.gpus import read_kernel_file

PCI_DEVICES = "sys/bus/pci/devices"
INTERFACES = "sys/class/net"
CARD_CLASSES = ("cxi", "infiniband")


def _cpu_list(path: Path) -> frozenset[int]:
    ranges = re.findall(r"(\d+)(?:-(\d+))?", read_kernel_file(path))
    return frozenset(cpu for first, last in ranges for cpu in range(int(first), int(last or first) + 1))


def local_cpus(bus_id: str, root: Path = Path("/")) -> frozenset[int]:
    """Returns the CPUs in a PCI device's NUMA node, or none if they are unknown."""
    return _cpu_list(root / PCI_DEVICES / bus_id / "local_cpulist")


def core_of(cpu: int, root: Path = Path("/")) -> int:
    """Returns the first hardware thread of this CPU's core."""
    return min(_cpu_list(root / f"sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list"), default=cpu)


def nearest_cards(bus_id: str, index: int, root: Path = Path("/")) -> list[str]:
    """Returns the names of the RDMA cards, nearest to a GPU first. Its `index` spreads GPUs over equally near cards."""
    cards = sorted(path for kind in CARD_CLASSES for path in (root / "sys/class" / kind).glob("*"))
    return _nearest_first(cards, bus_id, index, root)


def nearest_interfaces(names: Sequence[str], bus_id: str, index: int, root: Path = Path("/")) -> list[str]:
    """Orders network interfaces as `nearest_cards` does. Without a `bus_id`, all are equally near."""
    return _nearest_first([root / INTERFACES / name for name in names], bus_id, index, root)


def count_ports(names: Iterable[str], root: Path = Path("/")) -> int:
    """Counts network interfaces, and the VLANs of one port as one."""
    return len({_port(root / INTERFACES / name).resolve() for name in names})


def _port(interface: Path) -> Path:
    """Returns the physical interface below a VLAN, or the first one of a bond."""
    lower = min(interface.glob("lower_*"), default=None)
    return _port(lower) if lower else interface


def _nearest_first(cards: Sequence[Path], bus_id: str, index: int, root: Path) -> list[str]:
    gpu = (root / PCI_DEVICES / bus_id).resolve()
    by_closeness: dict[tuple[int, bool], list[str]] = {}
    for card in cards:
        device = (_port(card) / "device").resolve()
        common_bridges = os.path.commonpath([gpu, device]).count("/")
        same_node = read_kernel_file(gpu / "numa_node") == read_kernel_file(device / "numa_node")
        closeness = (common_bridges, same_node) if bus_id else (0, False)
        by_closeness.setdefault(closeness, []).append(card.name)
    groups = [names for _, names in sorted(by_closeness.items(), reverse=True)]
    return [names[(index + offset) % len(names)] for names in groups for offset in range(len(names))]
