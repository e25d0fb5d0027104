"""CPU and network card placement, on the sysfs of a node with two sockets, eight GPUs and hyperthreads."""

import os
from functools import partial

import pytest

from slurm_ft.agent.planner import Planner
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.node import topology
from slurm_ft.node.affinity import few_cpus_warning
from slurm_ft.run_folder.paths import RunPaths
from tests.unit.health.helpers import write_files

GPUS = [f"0000:{index}1:00.0" for index in range(8)]


@pytest.fixture
def root(tmp_path):
    """Each PCI switch has two GPUs and two cards."""
    for cpu in range(224):
        siblings = f"sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list"
        write_files(tmp_path, **{siblings: f"{cpu % 112},{cpu % 112 + 112}"})
    for index, bus in enumerate(GPUS):
        links = {f"sys/bus/pci/devices/{bus}": bus, f"sys/class/infiniband/mlx5_{7 - index}/device": f"card{index}"}
        links[f"sys/class/net/rail{7 - index}/device"] = f"card{index}"
        for link, name in links.items():
            device = tmp_path / f"sys/devices/pci{index // 2}/switch/{name}"
            write_files(device, numa_node=str(index // 4), local_cpulist=("0-55,112-167", "56-111,168-223")[index // 4])
            (tmp_path / link).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / link).symlink_to(device)
    return tmp_path


def test_ranks_get_whole_cores_on_their_gpus_socket(root, monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(224)))
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    for name in ("local_cpus", "core_of"):
        monkeypatch.setattr(topology, name, partial(getattr(topology, name), root=root))
    spec = RunSpec("r", ReplicaSpec(("true",), 1, 8))
    planner = Planner(RunPaths(root), spec, 0, ["a"], 0, "socket", "", "cuda", 8, bus_ids=GPUS[::-1])
    assert [plan.cpus for plan in planner.plans(1, "a", 1)] == [
        {*range(first, first + 14), *range(first + 112, first + 126)} for first in (56, 70, 84, 98, 0, 14, 28, 42)
    ]


def test_each_gpu_prefers_its_own_card_then_its_socket(root):
    cards = [topology.nearest_cards(bus, index, root) for index, bus in enumerate(GPUS)]
    assert [names[0] for names in cards] == [f"mlx5_{number}" for number in (6, 7, 4, 5, 2, 3, 0, 1)]
    assert cards[0][:4] == ["mlx5_6", "mlx5_7", "mlx5_4", "mlx5_5"]


def test_each_gpu_prefers_the_interface_of_its_card_even_through_a_vlan(root):
    (root / "sys/class/net/rail7.100").mkdir()
    (root / "sys/class/net/rail7.100/lower_rail7").symlink_to("../rail7")
    names = [*(f"rail{number}" for number in range(7)), "rail7.100"]
    nearest = [topology.nearest_interfaces(names, bus, index, root)[0] for index, bus in enumerate(GPUS)]
    assert nearest == [names[number] for number in (6, 7, 4, 5, 2, 3, 0, 1)]
    assert topology.nearest_interfaces(names, "", 2, root) == names[2:] + names[:2]
    assert topology.count_ports(["rail6", "rail7", "rail7.100"], root) == 2


def test_gpu_job_with_too_few_cpus_gets_a_warning():
    assert "--cpus-per-node 56" in str(few_cpus_warning(8, {"SLURM_GPUS_ON_NODE": "8", "SLURM_CPUS_ON_NODE": "2"}))
    assert not few_cpus_warning(8, {"SLURM_GPUS_ON_NODE": "8", "SLURM_CPUS_ON_NODE": "56"})
