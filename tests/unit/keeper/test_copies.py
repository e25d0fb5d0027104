"""Snapshot replication, with several keepers in one process that connect over loopback."""

from __future__ import annotations

import json
import math
import os
import socket
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.errors import SpecError
from slurm_ft.keeper import held_copies, neighbor_choice, network, sending
from slurm_ft.keeper.memory_format import PAGE
from slurm_ft.keeper.neighbors import KeeperAddress, KeeperRegistry, candidates, host_groups, rank_neighbors, switch_of
from slurm_ft.keeper.protocol import VERSION
from slurm_ft.keeper.server import handle_request
from slurm_ft.run_folder.paths import RunPaths
from tests.support.waiting import wait_until
from tests.unit.keeper.nodes import BANK, NAME, PARTS, SECONDS, Gate, Host, refuse

OTHER_SLOT = "0-0.snapshot.1"


@pytest.fixture
def run(tmp_path: Path) -> RunPaths:
    paths = RunPaths(tmp_path)
    replicas = [{"hosts": [f"h{number}"]} for number in range(4)]
    paths.state.write_text(json.dumps({"replicas": replicas, "spares": ["spare"]}))
    return paths


@pytest.fixture
def hosts(run: RunPaths, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Host]]:
    monkeypatch.setattr(network, "SHUTDOWN_POLL_INTERVAL", 0.01)
    monkeypatch.setattr(neighbor_choice, "PROBE_INTERVAL", 0.01)
    result = {name: Host(run, name) for name in ("h0", "h1", "h2", "h3", "spare")}
    yield result
    for host in result.values():
        host.close()


def test_each_slot_has_its_own_copy(hosts: dict[str, Host]) -> None:
    for step, fill, name in ((8, 1, NAME), (16, 2, OTHER_SLOT), (24, 3, NAME)):
        assert hosts["h0"].take(step, fill, name) == ""
    assert hosts["h2"].contents() == {24: 3, 16: 2}
    assert hosts["spare"].registry.locate_copy(NAME) == ("h0", "h2")


def test_rank_learns_why_its_snapshot_was_not_copied(hosts: dict[str, Host]) -> None:
    host = hosts["h0"]
    host.allocate()
    assert host.copy() == "there is no snapshot"
    for name in hosts.keys() - {"h0"}:
        hosts[name].die()
    assert "refused" in host.take(10, 1)


def test_dropped_state_leaves_no_copy(hosts: dict[str, Host]) -> None:
    host = hosts["h0"]
    assert host.take(8, 1) == ""
    host.allocate(OTHER_SLOT)
    assert host.copy(OTHER_SLOT, reserve=True) == ""
    assert len(hosts["h2"].store.names()) == 2
    host.drop()
    host.drop(OTHER_SLOT)
    assert not hosts["h2"].store.names()


@pytest.mark.parametrize("size", [BANK, 2 * BANK])
def test_reserve_of_a_spare_leaves_the_copy_that_it_has_resumed_from(
    hosts: dict[str, Host], run: RunPaths, size: int
) -> None:
    hosts["h0"].take(8, 1)
    hosts["h0"].die()
    run.state.write_text(json.dumps({"replicas": [{"hosts": ["spare", "h2"]}]}))
    spare = hosts["spare"]
    spare.allocate(size=size)
    assert spare.copy(reserve=True) == ""
    assert hosts["h2"].contents() == {8: 1}
    assert spare.take(10, 2) == ""
    assert hosts["h2"].contents() == {10: 2}


def test_node_that_wakes_up_does_not_overwrite_the_copy_of_its_replacement(
    hosts: dict[str, Host], run: RunPaths
) -> None:
    run.state.write_text(json.dumps({"replicas": [{"hosts": ["h0", "h2"]}]}))
    assert hosts["h0"].take(3, 1, manifest={"attempt": 1}) == ""
    run.state.write_text(json.dumps({"replicas": [{"hosts": ["spare", "h2"]}]}))
    assert hosts["spare"].take(7, 2, manifest={"attempt": 2}) == ""
    assert hosts["h0"].take(4, 3, manifest={"attempt": 1})
    assert hosts["h2"].contents() == {7: 2}


def test_spare_gets_copies_soon_although_the_list_of_neighbors_was_outdated(
    hosts: dict[str, Host], run: RunPaths, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        neighbor_choice.NeighborChoice, "_await_return", lambda *_: None
    )  # it is busy with a connect timeout
    monkeypatch.setattr(neighbor_choice, "NEIGHBORS_LIFETIME", math.inf)
    run.state.write_text(json.dumps({"replicas": [{"hosts": ["h0", "h2"]}]}))
    hosts["h2"].die()
    assert "refused" in hosts["h0"].take(8, 1)
    run.state.write_text(json.dumps({"replicas": [{"hosts": ["h0", "spare"]}]}))
    wait_until(lambda: hosts["h0"].take(9, 2) == "")
    assert hosts["spare"].contents() == {9: 2}


@pytest.mark.parametrize("segments", range(8))
def test_interrupted_transfer_leaves_the_other_slot_and_nothing_torn(
    hosts: dict[str, Host], run: RunPaths, monkeypatch: pytest.MonkeyPatch, segments: int
) -> None:
    """The segments are the invalidation, the header, the layout, three pages, the record and its number."""
    run.state.write_text(json.dumps({"replicas": [{"hosts": ["h0", "h2"]}]}))
    monkeypatch.setattr(sending, "CHUNK_BYTES", PAGE)
    host = hosts["h0"]
    host.take(8, 1)
    host.take(16, 2, OTHER_SLOT)
    send = sending._send
    sent = []

    def dies(connection: sending.Connection, at: int, data: bytes) -> None:
        if len(sent) == segments:
            connection.stream.shutdown(socket.SHUT_WR)
            connection.stream.recv(1)  # the neighbor has written all that it has got
        sent.append(at)
        send(connection, at, data)

    monkeypatch.setattr(sending, "_send", dies)
    assert host.take(24, 3)
    assert hosts["h2"].contents() == ({16: 2} if segments else {16: 2, 8: 1})
    monkeypatch.setattr(sending, "_send", send)
    wait_until(lambda: host.take(32, 1) == "")  # no chunk is skipped for having been there before
    assert hosts["h2"].contents() == {16: 2, 32: 1}


def test_another_neighbor_replaces_a_failed_one(hosts: dict[str, Host]) -> None:
    hosts["h0"].take(8, 1)
    hosts["h2"].die()
    assert hosts["h0"].take(16, 2) == ""
    assert hosts["h3"].contents() == {16: 2}
    assert hosts["h0"].registry.locate_copy(NAME) == ("h0", "h3")


def test_previous_holder_releases_only_the_copy_that_has_been_replaced(hosts: dict[str, Host], run: RunPaths) -> None:
    host = hosts["h0"]
    host.take(8, 1)
    host.take(16, 2, OTHER_SLOT)
    host.copies._neighbors.preferred = "h3"
    host.take(24, 3)
    assert (hosts["h2"].contents(), hosts["h3"].contents()) == ({16: 2}, {24: 3})
    host.take(32, 4, OTHER_SLOT)
    assert not hosts["h2"].store.names()


def test_only_chunks_that_have_changed_are_sent(hosts: dict[str, Host], monkeypatch: pytest.MonkeyPatch) -> None:
    offsets: list[int] = []
    send = sending._send
    monkeypatch.setattr(sending, "_send", lambda link, at, data: (offsets.append(at), send(link, at, data)))

    def chunks_sent(step: int, fill: int) -> int:
        offsets.clear()
        assert hosts["h0"].take(step, fill) == ""
        assert hosts["h2"].contents() == {step: fill}
        return sum(at >= PARTS.data for at in offsets)

    assert [chunks_sent(8, 1), chunks_sent(16, 1), chunks_sent(24, 2)] == [1, 0, 1]
    hosts["h2"].store.drop(f"copy.{NAME}", os.getpid())
    assert chunks_sent(32, 2) == 1
    hosts["h2"].write_snapshot(33, 3, f"copy.{NAME}")  # from another node that has had this rank
    assert chunks_sent(40, 2) == 1


def test_overwritten_snapshot_is_abandoned(hosts: dict[str, Host], monkeypatch: pytest.MonkeyPatch) -> None:
    host = hosts["h0"]
    monkeypatch.setattr(sending, "CHUNK_BYTES", PAGE)
    send = sending._send

    def slow(connection: sending.Connection, at: int, data: bytes) -> None:
        if at == PARTS.data:
            host.write_snapshot(24, 3)
        send(connection, at, data)

    monkeypatch.setattr(sending, "_send", slow)
    assert host.take(8, 1) == "the snapshot was overwritten"
    assert hosts["h2"].contents() == {}
    assert host.copy() == ""
    assert hosts["h2"].contents() == {24: 3}


def test_copy_goes_on_while_no_rank_waits_for_it(hosts: dict[str, Host]) -> None:
    gate = Gate(hosts["h2"])
    hosts["h0"].write_snapshot(8, 1)
    assert hosts["h0"].copies.copy(NAME, wait=0) is None
    gate.opened.set()
    wait_until(lambda: hosts["h2"].contents() == {8: 1})
    assert hosts["h0"].copy() == ""


def test_copy_to_a_lost_node_does_not_hold_up_the_next(hosts: dict[str, Host], run: RunPaths) -> None:
    host = hosts["h0"]
    lost = Gate(hosts["h2"])
    host.write_snapshot(8, 1)
    assert host.copies.copy(NAME, wait=0) is None
    assert lost.reached.wait(SECONDS)
    run.state.write_text(json.dumps({"replicas": [{"hosts": ["h0", "spare"]}]}))
    claim = {"v": VERSION, "op": "get", "name": NAME, "claim": True, "wait": 0}
    handle_request(host.store, claim, [], os.getpid(), host.copies)
    assert host.take(9, 2, OTHER_SLOT) == host.take(10, 3) == ""
    assert hosts["spare"].contents() == {9: 2, 10: 3}
    lost.opened.set()


def test_late_request_of_a_cancelled_transfer_is_ignored(hosts: dict[str, Host]) -> None:
    """It would interrupt the transfer that has replaced it, or take memory that nobody releases."""
    host = hosts["h0"]
    gate = Gate(hosts["h2"])
    host.write_snapshot(8, 1)
    host.copies.copy(NAME, wait=0)
    assert gate.reached.wait(SECONDS)
    host.drop()
    gate.opened.set()
    assert gate.passed.wait(SECONDS)
    assert not hosts["h2"].store.names()


def test_copies_resume_as_soon_as_a_paused_keeper_answers(hosts: dict[str, Host], run: RunPaths) -> None:
    run.state.write_text(json.dumps({"replicas": [{"hosts": ["h0", "h2"]}]}))
    host = hosts["h0"]
    operations = hosts["h2"].endpoint.listener.operations
    hold = operations["hold"]
    ping = Gate(hosts["h2"], "ping")
    operations["hold"] = refuse
    assert host.take(8, 1) == "h2: out of order"
    operations["hold"] = hold
    assert host.take(9, 2) == "h2: out of order"  # no snapshot waits for it again
    ping.opened.set()
    wait_until(lambda: not host.copies._neighbors.failures)
    assert host.take(10, 3) == ""
    assert hosts["h2"].contents() == {10: 3}


def test_holder_that_was_paused_releases_its_old_copy_later(hosts: dict[str, Host]) -> None:
    host = hosts["h0"]
    host.take(8, 1)
    ping = Gate(hosts["h2"], "ping")
    hosts["h2"].endpoint.listener.operations["hold"] = refuse
    host.take(16, 2)
    ping.opened.set()
    wait_until(lambda: not host.copies._neighbors.failures)
    host.take(24, 3)
    assert hosts["h3"].contents() == {24: 3} and not hosts["h2"].store.names()


def test_drop_during_the_allocation_of_a_copy_leaves_no_memory(
    hosts: dict[str, Host], monkeypatch: pytest.MonkeyPatch
) -> None:
    host = hosts["h0"]
    neighbor = hosts["h2"]
    allocate = neighbor.store.allocate
    allocating = threading.Event()
    dropping = Gate(neighbor, "drop")
    dropping.opened.set()

    def slow(size: int, is_snapshot: bool) -> int:
        allocating.set()
        assert dropping.reached.wait(SECONDS)
        return allocate(size, is_snapshot)

    monkeypatch.setattr(neighbor.store, "allocate", slow)
    host.allocate()
    host.copies.copy(NAME, wait=0, reserve=True)
    assert allocating.wait(SECONDS)
    host.drop()
    wait_until(lambda: not neighbor.endpoint._held._writers)
    assert not neighbor.store.names()


def test_keeper_that_stops_before_its_acknowledgment_costs_only_the_stall_timeout(
    hosts: dict[str, Host], run: RunPaths, monkeypatch: pytest.MonkeyPatch
) -> None:
    run.state.write_text(json.dumps({"replicas": [{"hosts": ["h0", "h2"]}]}))
    continued = threading.Event()
    monkeypatch.setattr(held_copies, "send_ready", lambda connection: continued.wait(SECONDS))
    hosts["h0"].endpoint._stall = 0.05
    hosts["h0"].write_snapshot(8, 1)
    assert hosts["h0"].copies.copy(NAME, wait=SECONDS / 2)
    continued.set()


def test_copy_that_has_arrived_is_not_sent_again(hosts: dict[str, Host], monkeypatch: pytest.MonkeyPatch) -> None:
    """That would invalidate it for a while."""
    hosts["h0"].take(8, 1)
    monkeypatch.setattr(sending, "_send", lambda *_: 1 / 0)
    assert hosts["h0"].copy() == ""
    assert hosts["h2"].contents() == {8: 1}


def test_keeper_with_the_wrong_key_cannot_store_or_drop(
    hosts: dict[str, Host], run: RunPaths, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts["h0"].take(8, 1)
    monkeypatch.setattr(network, "HANDSHAKE_SECONDS", 0.5)
    stranger = Host(run, "h1", key=b"x" * 32)
    stranger.copies._drop_remote(NAME, {"h2"})
    assert stranger.take(9, 2, "1-0.snapshot.0")
    assert [host.contents() for host in hosts.values() if host.store.names()] == [{}, {8: 1}]
    stranger.close()


@pytest.mark.parametrize(
    "message",
    [{}, {"op": "hold"}, {"op": "hold", "name": "../x"}, {"op": "run", "name": "x"},
     {"op": "hold", "name": "x", "bytes": "many", "training": "", "reserve": False},
     {"op": "hold", "name": "x", "bytes": 1 << 40, "training": "", "reserve": False},
     {"op": "hold", "name": "x", "bytes": -1, "training": "", "reserve": True},
     {"op": "hold", "name": "x", "bytes": 1, "training": "x" * 20_000, "reserve": True},
     {"op": "drop", "name": "x"}],
)  # fmt: skip
def test_malformed_request_is_rejected_with_a_reason(hosts: dict[str, Host], message: dict[str, object]) -> None:
    address = hosts["h0"].registry.find("h1")
    assert address is not None
    with hosts["h0"].endpoint.connected(address) as connection:
        connection.send_message(message)
        reply = connection.receive_message()
    assert reply["ok"] is False and reply["why"]


def test_neighbors_are_distinct_and_in_other_replicas() -> None:
    groups = [["a0", "a1"], ["b0", "b1"], ["c0", "c1"], ["d0", "d1"]]
    first = {host: candidates(host, groups)[0] for group in groups for host in group}
    assert sorted(first.values()) == sorted(first)
    assert all(host[0] != neighbor[0] for host, neighbor in first.items())
    assert candidates("a0", [["a0", "a1"]]) == ["a1"]  # falls back to the same replica
    assert candidates("a0", [["a0"]]) == [] and candidates("gone", [["a0"]]) == ["a0"]


def test_another_switch_is_preferred_over_the_current_holder() -> None:
    switch = switch_of({"SLURM_TOPOLOGY_ADDR": "root.s1.node3"})
    result = [
        ("a", KeeperAddress("", 1, switch)),
        ("b", KeeperAddress("", 1, "root.s2")),
        ("c", KeeperAddress("", 1, "root.s2")),
    ]
    assert [host for host, _ in rank_neighbors(result, switch, "c")] == ["c", "b", "a"]
    assert [host for host, _ in rank_neighbors(result, "", "a")] == ["a", "b", "c"]
    assert switch_of({"SLURM_TOPOLOGY_ADDR": "node3"}) == switch_of({}) == ""


@pytest.mark.parametrize(
    ("keeper", "number", "replicas", "expected"),
    [("off", 2, 2, "--copies is 2 with --keeper off"), ("live", 2, 2, "--copies is 2 with --keeper live"),
     ("snapshot", 3, 2, "--copies is 3"), ("snapshot", 0, 2, "--copies is 0"),
     ("both", 2, 1, "--copies is 2 with 1 node")],
)  # fmt: skip
def test_invalid_copies_option_is_rejected(keeper: str, number: int, replicas: int, expected: str) -> None:
    with pytest.raises(SpecError, match=expected):
        RunSpec("r", ReplicaSpec(("true",), keeper=keeper, copies=number), replicas).validate()


def test_empty_neighbor_list_is_cached(run: RunPaths, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(neighbor_choice, "PROBE_INTERVAL", 1000.0)
    searches: list[str] = []
    monkeypatch.setattr(KeeperRegistry, "neighbors", lambda _, host: searches.append(host) or [])
    alone = Host(run, "h0")
    for step in range(5):
        assert alone.take(step, 1) == "no other node has a keeper"
    alone.close()
    assert searches == ["h0"]


def test_nodes_of_the_only_replica_copy_to_each_other_and_not_all_to_the_spare() -> None:
    nodes = [f"n{number}" for number in range(16)]
    groups = host_groups({"replicas": [{"hosts": nodes}], "spares": ["spare"]})
    assert {candidates(node, groups)[0] for node in nodes} == set(nodes)
    assert candidates("n0", host_groups({"replicas": [{"hosts": ["n0"]}], "spares": ["spare"]})) == ["spare"]


def test_new_keeper_of_a_failed_neighbor_gets_the_next_copy(run: RunPaths, hosts: dict[str, Host]) -> None:
    host = hosts["h0"]
    for name in hosts.keys() - {"h0"}:
        hosts[name].die()
    assert host.take(1, 1)
    hosts["h1"] = Host(run, "h1")
    wait_until(lambda: "h1" not in host.copies._neighbors.failures)
    assert host.copy() == ""
    assert hosts["h1"].contents() == {1: 1}
