from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slurm_ft.health.peers import ProbeServer, clock_offsets, probe_peer, wait_for_endpoints
from slurm_ft.util.files import write_json


@given(st.lists(st.floats(-1e4, 1e4), min_size=1, max_size=9))
def test_clock_offsets_are_relative_to_the_median(offsets: list[float]) -> None:
    names = [f"n{number}" for number in range(len(offsets))]
    ahead = {host: after - before for host, before, after in zip(names, offsets, offsets[1:], strict=False)}
    middle = sorted(offsets)[len(offsets) // 2]
    for host, offset in clock_offsets(names, ahead).items():
        assert offset == pytest.approx(offsets[int(host[1:])] - middle, abs=1e-6)


def test_probe_server_requires_the_secret() -> None:
    server = ProbeServer("127.0.0.1", "secret")
    with pytest.raises(ConnectionError):
        probe_peer("127.0.0.1", server.port, "guess")
    assert not server.wait(0)
    assert abs(probe_peer("127.0.0.1", server.port, "secret")) < 1.0
    assert server.wait(5)


def test_unpublished_endpoints_are_omitted(tmp_path: Path) -> None:
    write_json(tmp_path / "n1", {"port": 5})
    assert wait_for_endpoints(tmp_path, ["n1"]) == {"n1": {"port": 5}}
    assert wait_for_endpoints(tmp_path, ["n1", "n2"], 0.0) == {"n1": {"port": 5}}
