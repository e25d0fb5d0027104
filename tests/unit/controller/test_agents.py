"""The registry of agents."""

from __future__ import annotations

import time
from typing import Any

import pytest

from slurm_ft.controller.agents import HELLO_RETRY, PROBE_AFTER, AgentRecord, AgentRegistry
from slurm_ft.core.state import Replica


class Server:
    def __init__(self) -> None:
        self.sent: list[tuple[bytes, str]] = []

    def send(self, name: bytes, message: dict[str, Any]) -> None:
        self.sent.append((name, message["type"]))


def test_hello_requests_are_rate_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each request makes the agent resend all its reports."""
    now = 100.0
    monkeypatch.setattr(time, "monotonic", lambda: now)
    server = Server()
    agents = AgentRegistry(server)  # type: ignore[arg-type]
    for name in (b"a", b"b", b"a", b"a", b"b"):
        agents.request_hello(name)
    assert server.sent == [(b"a", "who"), (b"b", "who")]
    now += HELLO_RETRY
    agents.request_hello(b"a")  # the request or its reply was lost
    assert server.sent[2:] == [(b"a", "who")]
    assert set(agents._hello_requests) == {b"a"}, "connections that are gone are forgotten"


def test_commands_go_to_the_newest_agent_of_each_node() -> None:
    server = Server()
    agents = AgentRegistry(server)  # type: ignore[arg-type]
    replica = Replica(3, ("a", "b"), 1, step=1, addresses={0: "10.0.0.1", 1: "10.0.0.2"})
    agents.expect(replica, suspect="", silent_for=0.0)
    assert (agents.connected, agents.missing) == (0, {"a", "b"})
    agents.add(b"a1", AgentRecord(3, 1, 0, "a", 0.0))
    agents.add(b"b1", AgentRecord(3, 1, 1, "b", 0.0))
    agents.add(b"a1 again", AgentRecord(3, 1, 0, "a", 0.0))
    assert (agents.connected, agents.missing, agents.positions) == (2, set(), {(3, 0), (3, 1)})
    assert agents.send_to_replica(replica, {"type": "start"}) and agents.send_to_host(3, 1, {"type": "inject"})
    assert server.sent == [(b"b1", "start"), (b"a1 again", "start"), (b"b1", "inject")]
    agents.drop_step(3, 2)
    assert agents.has_step(3, 1) and not agents.has_step(3, 2) and not agents.send_to_host(4, 0, {"type": "inject"})
    agents.drop_step(3, 1)
    assert not agents.has_step(3, 1) and not agents.send_to_replica(replica, {"type": "start"})


def test_disconnect_overrides_a_long_heartbeat_interval() -> None:
    agents = AgentRegistry(Server(), heartbeat_interval=10.0)  # type: ignore[arg-type]
    for name in (b"a", b"b"):
        agents.add(name, AgentRecord(0, 1, ord(name), name.decode(), 0.0))
    agents.mark_all_seen(100.0)
    assert agents.silent(108.9, 0.0) == []
    agents.mark_disconnected(b"a", 102.0)
    agents.mark_disconnected(b"nobody", 102.0)
    assert [(agent.host, silence) for _, agent, silence in agents.silent(102.1, PROBE_AFTER)] == [
        ("a", pytest.approx(0.1 + PROBE_AFTER))
    ]
    agents.mark_disconnected(b"b", 112.0)  # does not shorten an existing silence
    assert [silence for *_, silence in agents.silent(112.0, 0.0)] == [pytest.approx(10.0 + PROBE_AFTER), 3.0]
