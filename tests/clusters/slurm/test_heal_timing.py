"""`check --hosts` times real heals on a real Slurm."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest

from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.host_check import check
from tests.gpus.native.marks import needs_libfabric
from tests.support.requirements import needs_torchft

DAMAGING_RANK = """
import sys
if "-m" in sys.argv:
    from slurm_ft.health.heals import rank
    receive = rank.PeerTransport.recv_checkpoint
    def damage(*arguments):
        state = receive(*arguments)
        state[0][-1] += 1
        return state
    rank.PeerTransport.recv_checkpoint = damage
    sys.argv[1:] = ["cpu"]
    rank.main()
"""


@pytest.mark.compares
@needs_torchft
def test_tcp_is_timed_and_a_fallback_is_unavailable(devcluster: DevCluster, tmp_path: Path) -> None:
    result = check(devcluster, tmp_path, "--network", SLURM_FT_STATE_TRANSPORT="fabric:nosuch")
    assert (result.stderr, result.returncode) == ("", 0)
    title, tcp, *_, fabric, setting, rate = result.stdout.splitlines()
    assert title == "a heal from node1 to node2, with 1 rank per node, in host memory:"
    assert " GB/s over " in tcp
    assert "fabric:nosuch" in fabric
    assert "unavailable: cannot use libfabric" in fabric
    assert "--state-transport tcp" in setting
    assert rate.startswith("for `slurm-ft plan`: --heal-rate ")


@pytest.mark.long
@needs_libfabric
@pytest.mark.compares
def test_libfabric_is_timed_and_its_provider_named(devcluster: DevCluster, tmp_path: Path) -> None:
    result = check(devcluster, tmp_path, "--network", "--json", SLURM_FT_STATE_TRANSPORT="fabric:tcp")
    value = json.loads(result.stdout)
    fabric = value["heals"]["timings"][-1]
    assert (fabric["problem"], len(fabric["rates"])) == ("", 3)
    assert fabric["provider"].startswith("tcp")
    assert value["transport"]["node1"].startswith("to node2: ")


@pytest.mark.long
@pytest.mark.compares
def test_damaged_state_gives_no_advice_and_no_fault(devcluster: DevCluster, tmp_path: Path) -> None:
    python = tmp_path / "python"
    python.write_text(f"#!{sys.executable}{DAMAGING_RANK}")
    python.chmod(0o755)
    result = check(devcluster, tmp_path, "--network", PATH=f"{tmp_path}:{os.environ['PATH']}")
    assert "unavailable: the state has arrived damaged (on node2)" in result.stdout
    assert "--heal-rate" not in result.stdout
    assert result.returncode == 0
