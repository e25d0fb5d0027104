from pathlib import Path

import pytest
from gpu_parts.collectives import parse_selected_network

from slurm_ft.node.nccl_plugins import network_plugins


def test_plugin_search_matches_nccl(tmp_path: Path) -> None:
    (tmp_path / "libnccl-net.so").touch()
    (tmp_path / "libnccl-net-ofi.so").touch()
    plain = {"LD_LIBRARY_PATH": f":{tmp_path}"}
    result = network_plugins(plain, folders=())
    assert [(plugin.name, bool(plugin.path)) for plugin in result] == [
        ("librccl-net.so", False),
        ("libnccl-net.so", True),
    ]
    assert network_plugins({**plain, "NCCL_NET_PLUGIN": "ofi"}, ())[0].path == str(tmp_path / "libnccl-net-ofi.so")
    full = str(tmp_path / "libnccl-net-ofi.so")
    assert network_plugins({"NCCL_NET_PLUGIN": full}, ())[0].path == full
    assert network_plugins({"NCCL_NET_PLUGIN": "none"}, ()) == []


@pytest.mark.parametrize(
    ("log", "chosen"),
    [
        ("n1:1:2 [0] NCCL INFO Using network Socket\n", "Socket"),
        (
            "NCCL INFO NET/OFI Selected Provider is cxi (found 4 nics)\nNCCL INFO Using network AWS Libfabric\n",
            "AWS Libfabric (cxi)",
        ),
        ("nothing of the kind", ""),
    ],
)
def test_selected_network_is_parsed(log: str, chosen: str) -> None:
    assert parse_selected_network(log) == chosen
