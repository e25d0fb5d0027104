"""The devcluster's fast links."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from slurm_ft.errors import UsageError
from slurm_ft.testing import devcluster, devcluster_network
from slurm_ft.testing.devcluster import DevCluster
from tests.support.waiting import wait_until


@pytest.fixture
def cluster(slurm_programs: None, short_folder: Path) -> Iterator[DevCluster]:
    if why := devcluster_network.unavailable_reason():
        pytest.skip(why)
    with DevCluster(hosts=2, node_timeout=60, folder=short_folder, netns=True, fast_links=2) as cluster:
        yield cluster
    assert cluster.network.bridge not in subprocess.check_output(["ip", "-brief", "link"], text=True)


def command(cluster: DevCluster, name: str, *arguments: str) -> None:
    result = CliRunner().invoke(devcluster.main.commands[name], [*arguments, f"--folder={cluster.folder}"])
    assert result.exit_code == 0, result.output


def connects(cluster: DevCluster, interface: str) -> bool:
    """Connects from node1 to a closed port of node2. A refusal proves that packets travel in both directions."""
    address = cluster.network.address(cluster.shape.subnet, "node2", interface)
    probe = ["env", "LC_ALL=C", "timeout", "2", "bash", "-c", f": < /dev/tcp/{address}/1"]
    return b"refused" in subprocess.run(cluster.network.inside("node1", probe), capture_output=True).stderr


def bursts(cluster: DevCluster) -> dict[str, int]:
    """Returns the bucket sizes of node2's throttled interfaces."""
    shown = subprocess.check_output(["tc", "-n", cluster.network.namespace("node2"), "-json", "qdisc"])
    return {entry["dev"]: entry["options"]["burst"] for entry in json.loads(shown) if entry["kind"] == "tbf"}


def test_links_are_cut_healed_and_slowed_singly_or_together(cluster: DevCluster) -> None:
    command(cluster, "cut", "node2", "--interface=hsn1")
    wait_until(lambda: connects(cluster, "eth0") and connects(cluster, "hsn0"))
    assert not connects(cluster, "hsn1")
    command(cluster, "cut", "node2")
    command(cluster, "heal", "node2", "--interface=hsn1")
    assert not connects(cluster, "hsn0")
    wait_until(lambda: connects(cluster, "hsn1"))
    command(cluster, "slow", "node2", "--rate=800mbit", "--interface=hsn0")
    assert bursts(cluster) == {"hsn0": pytest.approx(1e6, rel=0.01)}
    command(cluster, "slow", "node2", "--rate=10mbit")
    assert set(bursts(cluster)) == {"eth0", "hsn0", "hsn1"}
    command(cluster, "heal", "node2")
    wait_until(lambda: connects(cluster, "hsn0"))
    assert not bursts(cluster)
    with pytest.raises(UsageError, match="unknown interface 'hsn2'"):
        cluster.cut("node2", interface="hsn2")


@pytest.mark.parametrize(
    ("count", "netns", "text"), [(1, False, "namespace"), (-1, True, "range"), (11, True, "range")]
)
def test_impossible_links_are_refused(count: int, netns: bool, text: str) -> None:
    with pytest.raises(UsageError, match=text):
        DevCluster(netns=netns, fast_links=count)
