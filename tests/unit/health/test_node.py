"""Tests the GPU, memory and limit checks against a fake sysfs and procfs."""

from __future__ import annotations

import os
import resource
from pathlib import Path

import pytest

from slurm_ft.health.node import (
    GIB,
    NodeRequirements,
    gpu_faults,
    limit_faults,
    limits_too_low,
    memory_faults,
    process_faults,
    stale_faults,
)
from tests.unit.health.helpers import write_files


def gpu_host(root: Path, gpus: int = 2, used: int = 0) -> Path:
    """A machine with AMD GPUs 0000:c1:00.0, 0000:c2:00.0 ... as the kernel shows them."""
    for number in range(gpus):
        node = f"sys/class/kfd/kfd/topology/nodes/{number}"
        bus = 0xC1 + number
        write_files(root, **{
            f"{node}/gpu_id": str(100 + number),
            f"{node}/properties": f"location_id {bus << 8}\ndomain 0\n",
            f"sys/bus/pci/devices/0000:{bus:02x}:00.0/mem_info_vram_total": str(64 * GIB),
            f"sys/bus/pci/devices/0000:{bus:02x}:00.0/mem_info_vram_used": str(used),
        })  # fmt: skip
    return root


def process(root: Path, pid: int, parent: int = 7, **environment: str) -> None:
    write_files(root, **{f"proc/{pid}/stat": f"{pid} (python (x)) S {parent}" + " 0" * 18})
    text = "\0".join(f"{name}={value}" for name, value in environment.items())
    write_files(root, **{f"proc/{pid}/environ": text})


def test_idle_gpus_pass(tmp_path: Path) -> None:
    assert gpu_faults(NodeRequirements(gpus=2, root=gpu_host(tmp_path))) == []
    assert gpu_faults(NodeRequirements(root=gpu_host(tmp_path))) == []


def test_cpu_node_passes_without_expected_gpus(tmp_path: Path) -> None:
    assert gpu_faults(NodeRequirements(gpus=0, root=tmp_path)) == []


def test_a_missing_gpu_is_a_fault(tmp_path: Path) -> None:
    assert gpu_faults(NodeRequirements(gpus=8, root=gpu_host(tmp_path))) == ["2 of 8 GPUs were found"]


def test_only_foreign_gpu_processes_are_faults(tmp_path: Path) -> None:
    gpu_host(tmp_path, used=30 * GIB)
    for pid, number in ((50, 100), (51, 101)):
        write_files(tmp_path, **{f"sys/class/kfd/kfd/proc/{pid}/vram_{number}": str(22 * GIB)})
    process(tmp_path, 50, SLURM_JOB_ID="4")
    process(tmp_path, 51, SLURM_JOB_ID="5")
    requirements = NodeRequirements(gpus=2, environ={"SLURM_JOB_ID": "5"}, root=tmp_path)
    assert gpu_faults(requirements) == ["process 50 holds 22.0 GiB of GPU 0000:c1:00.0"]


def test_unattributed_gpu_memory_is_a_fault(tmp_path: Path) -> None:
    faults = gpu_faults(NodeRequirements(root=gpu_host(tmp_path, gpus=1, used=3 * GIB)))
    assert faults == ["3.0 GiB of GPU 0000:c1:00.0 are in use by an unknown process"]


@pytest.mark.parametrize(("mode", "faults"), [("live", 0), ("both", 0), ("snapshot", 1), ("off", 1), ("odd", 1)])
def test_live_keeper_may_hold_gpu_memory(tmp_path: Path, mode: str, faults: int) -> None:
    requirements = NodeRequirements(
        environ={"SLURM_FT_KEEPER_MODE": mode}, root=gpu_host(tmp_path, gpus=1, used=3 * GIB)
    )
    assert len(gpu_faults(requirements)) == faults


def test_a_rank_that_has_outlived_its_agent_is_a_fault(tmp_path: Path) -> None:
    process(tmp_path, 60, parent=1, SLURM_FT_ATTEMPT="2", SLURM_FT_SOCKET="x", SLURM_FT_RUN="/runs/a")
    process(tmp_path, 61, parent=59, SLURM_FT_ATTEMPT="2", SLURM_FT_SOCKET="x", SLURM_FT_RUN="/runs/a")
    (fault,) = process_faults(NodeRequirements(root=tmp_path))
    assert fault == "process 60 is left over from attempt 2 of a replica of /runs/a"


def test_only_unused_shared_memory_is_a_fault(tmp_path: Path) -> None:
    for name in ("nccl-dead", "nccl-used", "somebody-elses"):
        write_files(tmp_path, **{f"dev/shm/{name}": ""})
        os.truncate(tmp_path / "dev/shm" / name, 100 << 20)
    write_files(tmp_path, **{"proc/9/maps": "7f00-7f01 rw-s 0 00:19 5 /dev/shm/nccl-used\n"})
    (fault,) = stale_faults(NodeRequirements(root=tmp_path))
    assert fault == "1 stale files, such as nccl-dead, hold 100 MiB of /dev/shm"


def test_insufficient_keeper_memory_is_a_fault(tmp_path: Path) -> None:
    write_files(tmp_path, **{"proc/meminfo": f"MemTotal: {99 * GIB} kB\nMemAvailable:   {40 * 1024**2} kB\n"})
    assert memory_faults(NodeRequirements(root=tmp_path, state=10 * GIB)) == []
    (fault,) = memory_faults(NodeRequirements(root=tmp_path, state=10 * GIB, copies=2))
    assert fault.startswith("a keeper needs 40.0 GiB of memory for two snapshots of its own ranks and two of a")
    (fault,) = memory_faults(NodeRequirements(root=tmp_path, state=10 * GIB, environ={"SLURM_MEM_PER_NODE": "4096"}))
    assert fault.endswith("for two snapshots, but may take only half of the free 4.0 GiB")


@pytest.mark.parametrize(
    ("capabilities", "users", "faults"),
    [("4000", "0 0 4294967295", 0), ("a80425fb", "0 0 4294967295", 1), ("4000", "0 1000 1", 1)],
)
def test_ipc_lock_lifts_the_memlock_limit(tmp_path, monkeypatch, capabilities, users, faults):
    own = f"proc/{os.getpid()}"
    write_files(tmp_path, **{f"{own}/status": f"CapEff:\t{capabilities}\n", f"{own}/uid_map": users})
    monkeypatch.setattr("slurm_ft.health.node.has_rdma", lambda root: True)
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (65536, 65536))
    assert len(limit_faults(NodeRequirements(root=tmp_path))) == faults


def test_memlock_limit_matters_only_with_rdma() -> None:
    assert limits_too_low(8 << 20, 1 << 20, rdma=False) == []
    assert limits_too_low(resource.RLIM_INFINITY, resource.RLIM_INFINITY, rdma=True) == []
    locked, files = limits_too_low(64 << 10, 1024, rdma=True)
    assert locked.startswith("only 64 KiB of memory may be locked")
    assert files.startswith("only 1024 files may be open")
