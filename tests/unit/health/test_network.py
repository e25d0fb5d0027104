from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from slurm_ft.health.checks import select_checks
from slurm_ft.health.network import has_rdma, interface_faults, match_names, plugin_faults, port_faults
from slurm_ft.health.node import NodeRequirements
from slurm_ft.health.runner import run_checks
from tests.unit.health.helpers import write_files


def slingshot(root: Path, down: str = "") -> Path:
    for name in ("hsn0", "hsn1", "nmn0", "lo"):
        write_files(root, **{f"sys/class/net/{name}/operstate": "down" if name == down else "up"})
    return root


@pytest.mark.parametrize(
    ("pattern", "meant"),
    [
        ("hsn", {"hsn": ["hsn0", "hsn1"]}),
        ("hsn0,hsn1", {"hsn0": ["hsn0"], "hsn1": ["hsn1"]}),
        ("=hsn0", {"hsn0": ["hsn0"]}),
        ("=hsn", {"hsn": []}),
        ("^lo,nmn", {"^lo,nmn": ["hsn0", "hsn1"]}),
        ("^=hsn0", {"^hsn0": ["hsn1", "nmn0", "lo"]}),
        ("hsn1:2", {"hsn1:2": ["hsn1"]}),
        ("", {}),
    ],
)
def test_nccl_pattern_matching(pattern: str, meant: dict[str, list[str]]) -> None:
    assert {item.replace("^=", "^"): names for item, names in
            match_names(pattern, ["hsn0", "hsn1", "nmn0", "lo"]).items()} == meant  # fmt: skip


def test_a_fabric_interface_that_is_missing_or_down_is_a_fault(tmp_path: Path) -> None:
    names = {"NCCL_SOCKET_IFNAME": "hsn0,hsn1,hsn2", "GLOO_SOCKET_IFNAME": "hsn0"}
    assert interface_faults(names, slingshot(tmp_path, down="hsn1")) == [
        "the network interface hsn1 is down",
        "network interface `hsn2` in NCCL_SOCKET_IFNAME does not exist",
    ]
    assert interface_faults({"NCCL_SOCKET_IFNAME": "^lo"}, slingshot(tmp_path)) == []
    (fault,) = interface_faults({"GLOO_SOCKET_IFNAME": "^lo,docker"}, slingshot(tmp_path))
    assert fault == "GLOO_SOCKET_IFNAME is `^lo,docker`, but gloo accepts only exact interface names"
    (fault,) = interface_faults({"GLOO_SOCKET_IFNAME": "hsn"}, slingshot(tmp_path))
    assert fault == "network interface `hsn` in GLOO_SOCKET_IFNAME does not exist"


def infiniband(root: Path, port: int = 1, **states: str) -> Path:
    for name, state in states.items():
        write_files(root, **{f"sys/class/infiniband/{name}/ports/{port}/state": state})
    return root


def test_configured_infiniband_ports_must_be_active(tmp_path: Path) -> None:
    infiniband(tmp_path, mlx5_0="4: ACTIVE\n", mlx5_1="1: DOWN\n", mlx5_2="2: INIT\n")
    assert port_faults({}, tmp_path) == []
    named = {"NCCL_IB_HCA": "mlx5_0:1,mlx5_1,mlx5_7"}
    assert port_faults(named, tmp_path) == [
        "no port of mlx5_1 is active",
        "InfiniBand device `mlx5_7` in NCCL_IB_HCA does not exist",
    ]
    infiniband(tmp_path, mlx5_0="1: DOWN\n")
    assert port_faults({}, tmp_path) == ["no port of any InfiniBand device is active"]
    assert has_rdma(tmp_path) and not has_rdma(tmp_path / "nowhere")


@pytest.mark.parametrize("allowed", ["^mlx5_bond_0", "^=mlx5_bond_0", "^mlx5_1:1", "mlx5", "^mlx5_0:1", "mlx5_0:2"])
def test_one_active_allowed_port_is_enough(tmp_path: Path, allowed: str) -> None:
    infiniband(tmp_path, mlx5_0="4: ACTIVE\n", mlx5_1="1: DOWN\n", mlx5_bond_0="1: DOWN\n")
    infiniband(tmp_path, port=2, mlx5_0="4: ACTIVE\n")
    assert port_faults({"NCCL_IB_HCA": allowed}, tmp_path) == []


def test_inactive_allowed_ports_fail_but_no_infiniband_passes(
    tmp_path: Path,
) -> None:
    infiniband(tmp_path, mlx5_0="1: DOWN\n", mlx5_bond_0="4: ACTIVE\n")
    infiniband(tmp_path, port=2, mlx5_0="4: ACTIVE\n")
    fault = ["no port of an InfiniBand device that NCCL_IB_HCA allows is active"]
    assert port_faults({"NCCL_IB_HCA": "^mlx5_bond_0,mlx5_0:2"}, tmp_path) == fault
    assert port_faults({"NCCL_IB_HCA": "mlx5_0:1"}, tmp_path) == ["no port of mlx5_0:1 is active"]
    assert port_faults({"NCCL_IB_HCA": "^mlx5_bond_0"}, tmp_path / "nowhere") == []


def compiled(folder: Path, name: str, symbol: str) -> Path:
    source = folder / f"{name}.c"
    library = folder / name
    source.write_text(f"int {symbol} = 1;")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True, timeout=30)
    return library


def test_network_plugin_must_load_and_export_its_symbol(tmp_path: Path) -> None:
    good = compiled(tmp_path, "libnccl-net-good.so", "ncclNetPlugin_v8")
    other = compiled(tmp_path, "libother.so", "something_else")
    corrupt = tmp_path / "libtorn.so"
    corrupt.write_text("no library")

    def faults(plugin: object) -> list[str]:
        requirements = NodeRequirements(environ={"NCCL_NET_PLUGIN": str(plugin)})
        return run_checks({"plugin": select_checks(requirements, frozenset({"network"}))["the network plugin"]}, 5.0)

    assert faults(good) == [] and faults("none") == []
    assert faults(f"missing,{good}") == [] and faults("NONE") == []
    assert len(faults(f"missing,{other}")) == 1
    assert faults(other) == [f"the network plugin {other} does not load: {other} is not a network plugin"]
    assert "file too short" in faults(corrupt)[0] or "invalid ELF header" in faults(corrupt)[0]
    assert faults("missing")[0].startswith("the network plugin missing does not load: libnccl-net-missing.so")


@pytest.mark.parametrize("file", ["libnccl-net-ofi.so", "librccl-net-ofi.so"])
def test_short_plugin_name_has_the_prefix_of_either_library(tmp_path, file):
    compiled(tmp_path, file, "ncclNetPlugin_v8")
    compiled(tmp_path, "librccl-net.so", "ncclNetPlugin_v8")
    environ = {"LD_LIBRARY_PATH": str(tmp_path)}
    assert plugin_faults(environ | {"NCCL_NET_PLUGIN": "missing,ofi"}) == []
    assert plugin_faults(environ | {"NCCL_NET_PLUGIN": "missing"}), "the default plugin is not the requested one"


def test_slingshot_needs_a_network_plugin() -> None:
    assert plugin_faults({}) == []
    (fault,) = plugin_faults({"FI_CXI_RX_MATCH_MODE": "hybrid"})
    assert "data would go over TCP" in fault
