"""The configuration of the test Kubernetes cluster."""

from __future__ import annotations

import subprocess
from ipaddress import ip_address
from pathlib import Path

import pytest

from slurm_ft.errors import UsageError
from slurm_ft.testing.devcluster_network import Network
from tests.clusters.kubernetes import kubecluster_config as config


def test_node_and_pod_addresses_do_not_overlap(tmp_path: Path) -> None:
    shape = config.Shape(nodes=config.MAX_NODES)
    hosts = (config.CONTROL, *shape.names)
    taken = [int(ip_address(Network(tmp_path, hosts).address(7, host))) for host in hosts]
    for number in range(1, shape.nodes + 1):
        first, last = (int(ip_address(address)) for address in config.pod_range(7, number))
        taken += range(first, last + 1)
    assert len(taken) == len(set(taken))
    assert max(taken) < int(ip_address("198.18.7.255"))


@pytest.mark.parametrize("counts", [{"nodes": 0}, {"nodes": 8}, {"gpus": -1}])
def test_invalid_shape_is_rejected(counts: dict[str, int]) -> None:
    with pytest.raises(UsageError):
        config.Shape(**counts)


def test_slurm_directory_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "devcluster.json").write_text('{"shape": {}, "ports": []}')
    with pytest.raises(UsageError, match="no Kubernetes in"):
        config.read_shape(tmp_path)


FAKE_CTR = """
containerd() {{ {daemon}; }}
ctr() {{ echo >>tries; [ "$(wc -l <tries)" -gt 2 ] && {listens} && touch done; }}
"""


@pytest.mark.parametrize(
    ("daemon", "listens", "boots"),
    [("until [ -e done ]; do sleep 0.05; done", "true", True), ("exit 1", "false", False)],
)
def test_node_waits_for_containerd_to_listen_unless_it_exits(tmp_path, daemon, listens, boots):
    script = FAKE_CTR.format(daemon=daemon, listens=listens) + config.START_CONTAINERD
    assert (subprocess.run(["sh", "-ec", script], cwd=tmp_path).returncode == 0) is boots
    assert (tmp_path / "done").exists() is boots and config.START_CONTAINERD in config.NODE
