"""The registry of agents."""

from __future__ import annotations

from typing import Any

import pytest

from slurm_ft.controller import agents
from slurm_ft.controller.agents import Peer, Peers
from slurm_ft.core.state import Replica


class Server:
    def __init__(self) -> None:
        self.sent: list[tuple[bytes, str]] = []

    def send(self, name: bytes, message: dict[str, Any]) -> None:
        self.sent.append((name, message["type"]))


def test_hello_requests_are_rate_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each request makes the agent resend all its reports."""
    now = 100.0
    monkeypatch.setattr(agents.time, "monotonic", lambda: now)
    server = Server()
    peers = Peers(server)  # type: ignore[arg-type]
    for name in (b"a", b"b", b"a", b"a", b"b"):
        peers.request_hello(name)
    assert server.sent == [(b"a", "who"), (b"b", "who")]
    now += agents.HELLO_RETRY
    peers.request_hello(b"a")  # the request or its reply was lost
    assert server.sent[2:] == [(b"a", "who")]
    assert set(peers._hello_requests) == {b"a"}, "connections that are gone are forgotten"


def test_commands_go_to_the_newest_agent_of_each_node() -> None:
    server = Server()
    peers = Peers(server)  # type: ignore[arg-type]
    replica = Replica(3, ("a", "b"), 1, step=1, addresses={0: "10.0.0.1", 1: "10.0.0.2"})
    peers.expect(replica, suspect="", silent_for=0.0)
    assert (peers.connected, peers.missing) == (0, {"a", "b"})
    peers.add(b"a1", Peer(3, 1, 0, "a", 0.0))
    peers.add(b"b1", Peer(3, 1, 1, "b", 0.0))
    peers.add(b"a1 again", Peer(3, 1, 0, "a", 0.0))
    assert (peers.connected, peers.missing, peers.positions) == (2, set(), {(3, 0), (3, 1)})
    assert peers.send_to_replica(replica, {"type": "start"}) and peers.send_to_host(3, 1, {"type": "inject"})
    assert server.sent == [(b"b1", "start"), (b"a1 again", "start"), (b"b1", "inject")]
    peers.drop_step(3, 2)
    assert peers.has_step(3, 1) and not peers.has_step(3, 2) and not peers.send_to_host(4, 0, {"type": "inject"})
    peers.drop_step(3, 1)
    assert not peers.has_step(3, 1) and not peers.send_to_replica(replica, {"type": "start"})


def test_disconnect_overrides_a_long_heartbeat_interval() -> None:
    peers = Peers(Server(), heartbeat_interval=10.0)  # type: ignore[arg-type]
    for name in (b"a", b"b"):
        peers.add(name, Peer(0, 1, ord(name), name.decode(), 0.0))
    peers.mark_all_seen(100.0)
    assert peers.silent(108.9, 0.0) == []
    peers.mark_disconnected(b"a", 102.0)
    peers.mark_disconnected(b"nobody", 102.0)
    assert [(peer.host, silence) for _, peer, silence in peers.silent(102.1, agents.PROBE_AFTER)] == [
        ("a", pytest.approx(0.1 + agents.PROBE_AFTER))
    ]
    peers.mark_disconnected(b"b", 112.0)  # does not shorten an existing silence
    assert [silence for *_, silence in peers.silent(112.0, 0.0)] == [pytest.approx(10.0 + agents.PROBE_AFTER), 3.0]
