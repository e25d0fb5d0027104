"""Writes the files in /sys and /dev that describe a node with MI300X GPUs to ROCr, RCCL and slurm-ft."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

# These two must agree with device/support.h.
FIRST_GPU_ID = 1000
VRAM_BYTES = 192 << 30

KFD = "sys/devices/virtual/kfd/kfd"
CPU_NODE = 0
AMD = 0x1002
MI300X = 0x74A1
PCI_BRIDGE = 0x060400
PCI_ACCELERATOR = 0x120000
FIRST_RENDER_MINOR = 128
PCIE_LINK = {"type": 2, "weight": 20}
XGMI_LINK = {"type": 11, "weight": 15}
HOST_MEMORY = {"heap_type": 0, "size_in_bytes": 16 << 30}
GPU_MEMORY = {"heap_type": 1, "size_in_bytes": VRAM_BYTES}
CACHE_KIB = (32, 1024)

# Only one of the eight chiplets, because ROCr allocates memory for each compute unit.
GPU_PROPERTIES = {
    "vendor_id": AMD,
    "device_id": MI300X,
    "gfx_target_version": 90402,
    "hive_id": 77,
    "num_xcc": 1,
    "cpu_cores_count": 0,
    "caches_count": len(CACHE_KIB),
    "array_count": 4,
    "simd_arrays_per_engine": 1,
    "cu_per_simd_array": 10,
    "simd_per_cu": 4,
    "simd_count": 152,
    "max_waves_per_simd": 8,
    "wave_front_size": 64,
    "lds_size_in_kb": 64,
    "num_gws": 64,
    "max_slots_scratch_cu": 32,
    "num_sdma_engines": 2,
    "num_sdma_xgmi_engines": 14,
    "num_sdma_queues_per_engine": 8,
    "num_cp_queues": 24,
    "max_engine_clk_fcompute": 2100,
    "fw_version": 177,
    "sdma_fw_version": 24,
    "capability": 0x2C77A280,
    "debug_prop": 1511,
}


@dataclass(frozen=True)
class Gpu:
    index: int

    @property
    def node(self) -> int:
        """The driver calls the CPU and each GPU a node."""
        return self.index + 1

    @property
    def bus(self) -> int:
        return self.node << 4

    @property
    def render_minor(self) -> int:
        return FIRST_RENDER_MINOR + self.index

    @property
    def unique_id(self) -> int:
        return 0xABC0 + self.node


def write(root: Path, gpus: int) -> None:
    """Fills the folder that FAKE_KFD_ROOT will name."""
    topology = root / KFD / "topology"
    _write_files(root, {"dev/kfd": "", "sys/module/amdgpu/initstate": "live"})
    _write_files(topology, {"generation_id": 1})
    _write_table(topology / "system_properties", platform_oem=0, platform_id=0, platform_rev=0)
    _link(root / "sys/class/kfd/kfd", root / KFD)
    (root / KFD / "proc").mkdir()
    (root / "run").mkdir()
    _write_cpu(topology / f"nodes/{CPU_NODE}", gpus)
    for gpu in map(Gpu, range(gpus)):
        _write_gpu(topology / f"nodes/{gpu.node}", gpu, gpus)
        _write_pci_device(root, gpu)


def _write_cpu(folder: Path, gpus: int) -> None:
    _write_files(folder, {"gpu_id": 0, "name": ""})
    properties = {"cpu_cores_count": os.cpu_count() or 1, "simd_count": 0, "location_id": 0, "hive_id": 0}
    _write_node(folder, properties, HOST_MEMORY, gpus)
    _write_links(folder, CPU_NODE, gpus)


def _write_gpu(folder: Path, gpu: Gpu, gpus: int) -> None:
    first_simd = gpu.node << 20
    identity = {
        "simd_id_base": first_simd,
        "location_id": gpu.bus << 8,
        "drm_render_minor": gpu.render_minor,
        "unique_id": gpu.unique_id,
    }
    _write_files(folder, {"gpu_id": FIRST_GPU_ID + gpu.index, "name": "ip discovery"})
    _write_node(folder, GPU_PROPERTIES | identity, GPU_MEMORY, gpus)
    _write_links(folder, gpu.node, gpus)
    data_cache = {"type": 9, "cache_line_size": 128, "processor_id_low": first_simd, "sibling_map": 1}
    for index, size in enumerate(CACHE_KIB):
        _write_table(folder / f"caches/{index}/properties", level=index + 1, size=size, **data_cache)


def _write_node(folder: Path, properties: Mapping[str, int], memory: Mapping[str, int], gpus: int) -> None:
    counts = {"mem_banks_count": 1, "io_links_count": gpus, "p2p_links_count": 0}
    _write_table(folder / "properties", **properties, **counts, domain=0, max_engine_clk_ccompute=2000)
    _write_table(folder / "mem_banks/0/properties", **memory, flags=0, width=8192, mem_clk_max=1300)


def _write_links(folder: Path, node: int, gpus: int) -> None:
    (folder / "p2p_links").mkdir()
    others = [other for other in range(gpus + 1) if other != node]
    common = {"node_from": node, "min_bandwidth": 64000, "max_bandwidth": 64000, "flags": 1}
    for index, other in enumerate(others):
        kind = PCIE_LINK if CPU_NODE in (node, other) else XGMI_LINK
        _write_table(folder / f"io_links/{index}/properties", **kind, **common, node_to=other)


def _write_pci_device(root: Path, gpu: Gpu) -> None:
    bus = f"0000:{gpu.bus:02x}"
    bridge = root / f"sys/devices/pci0000:00/0000:00:{gpu.node:02x}.0"
    device = bridge / f"{bus}:00.0"
    render_node = f"renderD{gpu.render_minor}"
    _write_files(bridge, _pci_attributes(PCI_BRIDGE))
    _write_files(device, _pci_attributes(PCI_ACCELERATOR))
    _write_files(device, {"unique_id": f"{gpu.unique_id:x}"})
    _write_files(device, {"mem_info_vram_total": VRAM_BYTES, "mem_info_vram_used": 280 << 20})
    _write_files(root / "dev/dri", {render_node: ""})
    (bridge / "pci_bus" / bus).mkdir(parents=True)
    _link(root / "sys/class/pci_bus" / bus, bridge / "pci_bus" / bus)
    _link(root / "sys/bus/pci/devices" / device.name, device)
    for name in (f"card{gpu.index}", render_node):
        _link(device / "drm" / name / "device", device)
        _link(root / "sys/class/drm" / name, device / "drm" / name)


def _pci_attributes(device_class: int) -> dict[str, object]:
    return {
        "class": f"{device_class:#08x}",
        "vendor": hex(AMD),
        "device": hex(MI300X),
        "subsystem_vendor": hex(AMD),
        "subsystem_device": hex(MI300X),
        "numa_node": 0,
        "max_link_speed": "32.0 GT/s PCIe",
        "max_link_width": 16,
        "local_cpulist": f"0-{(os.cpu_count() or 1) - 1}",
    }


def _write_files(folder: Path, contents: Mapping[str, object]) -> None:
    for name, content in contents.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(f"{content}\n")


def _write_table(path: Path, **values: int) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(f"{name} {value}\n" for name, value in values.items()))


def _link(path: Path, target: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to(target)
