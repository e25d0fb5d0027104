"""Tests GPU discovery against a fake sysfs tree and a fake nvidia-smi."""

import os
import time
from pathlib import Path

import pytest

from slurm_ft.node import gpus
from slurm_ft.node.gpus import Gpu, Holder
from tests.unit.node.fake_sysfs import GIB, put


@pytest.fixture
def machine(tmp_path: Path) -> Path:
    """Two CPUs (nodes without a GPU) and two GPUs; process 77 is on both, 78 holds nothing."""
    nodes = tmp_path / "sys/class/kfd/kfd/topology/nodes"
    for cpu in (0, 1):
        put(nodes / str(cpu) / "gpu_id", 0)
        put(nodes / str(cpu) / "properties", "cpu_cores_count 64\nlocation_id 0")
    for node, number, location, domain in ((2, 4100, 0xC100, 0), (10, 4200, 0x0A08, 1)):
        put(nodes / str(node) / "gpu_id", number)
        put(nodes / str(node) / "name", "gfx942")
        put(nodes / str(node) / "properties", f"simd_count 304\nlocation_id {location}\ndomain {domain}\nodd")
    for bus, used in (("0000:c1:00.0", 3 * GIB), ("0001:0a:01.0", 0)):
        put(tmp_path / "sys/bus/pci/devices" / bus / "mem_info_vram_total", 192 * GIB)
        put(tmp_path / "sys/bus/pci/devices" / bus / "mem_info_vram_used", used)
    put(tmp_path / "sys/class/kfd/kfd/proc/77/vram_4100", 2 * GIB)
    put(tmp_path / "sys/class/kfd/kfd/proc/77/vram_4200", GIB)
    put(tmp_path / "sys/class/kfd/kfd/proc/78/vram_4100", 0)
    return tmp_path


def test_amd_gpus_by_bus_id(machine: Path) -> None:
    assert gpus.amd_gpus(machine) == [
        Gpu("0000:c1:00.0", "gfx942", 192 * GIB, 3 * GIB, "rocm"),
        Gpu("0001:0a:01.0", "gfx942", 192 * GIB, 0, "rocm"),
    ]
    assert gpus.amd_gpus(machine)[0].free == 189 * GIB


def test_processes_that_hold_amd_memory(machine: Path) -> None:
    result = gpus.amd_holders(machine)
    assert result == [Holder(77, "0000:c1:00.0", 2 * GIB), Holder(77, "0001:0a:01.0", GIB)]


def test_gpu_hidden_by_a_cgroup_is_omitted(machine: Path) -> None:
    (machine / "sys/class/kfd/kfd/topology/nodes/2/gpu_id").unlink()
    assert [gpu.bus_id for gpu in gpus.amd_gpus(machine)] == ["0001:0a:01.0"]
    assert [holder.bus_id for holder in gpus.amd_holders(machine)] == ["0001:0a:01.0"]


def test_node_without_gpus(tmp_path: Path) -> None:
    assert gpus.amd_gpus(tmp_path) == [] and gpus.amd_holders(tmp_path) == []


def test_nvidia_smi_is_parsed() -> None:
    text = "00000000:C1:00.0, NVIDIA H100 80GB HBM3, 81559, 1024\nNo devices were found\n0001:0A:00.0, GB10, [N/A], 0\n"
    assert gpus.nvidia_gpus(text) == [Gpu("0000:c1:00.0", "NVIDIA H100 80GB HBM3", 81559 << 20, 1 << 30, "cuda")]
    text = "4711, 00000000:C1:00.0, 512\n4712, 00000000:C1:00.0, [N/A]\n"
    assert gpus.nvidia_holders(text) == [
        Holder(4711, "0000:c1:00.0", 512 << 20),
        Holder(4712, "0000:c1:00.0", 0),
    ]


def fake_smi(folder: Path, body: str, monkeypatch: pytest.MonkeyPatch) -> None:
    script = folder / "nvidia-smi"
    script.write_text(f"#!/bin/sh\n{body}\n")
    script.chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")


def test_nvidia_smi_is_queried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    answer = 'case "$1" in *gpu=*) echo "0000:01:00.0, H100, 100, 1";; *) echo "5, 0000:01:00.0, 7";; esac'
    fake_smi(tmp_path, answer, monkeypatch)
    assert gpus.all_gpus(tmp_path) == [Gpu("0000:01:00.0", "H100", 100 << 20, 1 << 20, "cuda")]
    assert gpus.holders(tmp_path) == [Holder(5, "0000:01:00.0", 7 << 20)]


@pytest.mark.parametrize("body", ["exit 9", "echo rubbish", "exec sleep 600"])
def test_broken_nvidia_smi_gives_no_gpus(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, body: str) -> None:
    fake_smi(tmp_path, body, monkeypatch)
    monkeypatch.setattr(gpus, "SMI_TIMEOUT", 0.2)
    begin = time.monotonic()
    assert gpus.all_gpus(tmp_path) == []
    assert time.monotonic() - begin < 30


def test_bus_ids_are_normalized() -> None:
    assert gpus.bus_id("00000000:C1:00.0") == gpus.bus_id("c1:00.0") == "0000:c1:00.0"
    for wrong in ("", "gpu0", "0000:c1:00.8", "0000:c1:00.0.1"):
        with pytest.raises(ValueError, match="not a PCI bus ID"):
            gpus.bus_id(wrong)
