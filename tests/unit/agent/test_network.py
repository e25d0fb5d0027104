from __future__ import annotations

import contextlib
import socket
from pathlib import Path

import pytest

from slurm_ft.agent.network import PORTS, address_towards, free_port


def test_free_port_skips_ports_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as taken:
        taken.bind(("", 0))
        port = taken.getsockname()[1]
        monkeypatch.setattr("slurm_ft.agent.network.PORTS", range(port, port + 1))
        with pytest.raises(OSError, match="no port"):
            free_port()


def test_reserved_port_can_be_bound_but_is_not_offered_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    with contextlib.ExitStack() as reservations:
        port = free_port(reservations)
        monkeypatch.setattr("slurm_ft.agent.network.PORTS", range(port, port + 1))
        with pytest.raises(OSError, match="no port"):
            free_port()
        with socket.socket() as rank:
            rank.bind(("", port))
    assert free_port() == port


def test_ports_are_below_the_ephemeral_range() -> None:
    low = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    assert max(PORTS) < max(low, 32_768)
    assert free_port() in PORTS


def test_address_follows_the_route_to_the_controller() -> None:
    assert address_towards("tcp://127.0.0.1:4711") == "127.0.0.1"
