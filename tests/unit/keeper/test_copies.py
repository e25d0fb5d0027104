"""Snapshot replication, with several keepers in one process that connect over loopback."""

from __future__ import annotations

import json
import os
import socket
import zlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.errors import SpecError
from slurm_ft.keeper import copies as copying
from slurm_ft.keeper import network, sending
from slurm_ft.keeper.copies import Replicator, latest_common_snapshots
from slurm_ft.keeper.memory_format import (
    COMMIT_AT,
    COPIES,
    COPY_SECONDS,
    COPY_SECONDS_AT,
    FORMAT,
    HEADER,
    MAGIC,
    PAGE,
    RECORD,
    RING_SIZE,
    WORD,
    Parts,
    SnapshotFile,
    SnapshotInfo,
)
from slurm_ft.keeper.neighbors import KeeperAddress, KeeperRegistry, candidates, host_groups, rank_neighbors, switch_of
from slurm_ft.keeper.protocol import VERSION
from slurm_ft.keeper.server import handle_request
from slurm_ft.keeper.store import MemoryStore
from slurm_ft.run_folder.paths import RunPaths

KEY = bytes(32)
NAME = "0-0.snapshot"
BANK = 3 * PAGE


class Host:
    """A simulated node with a keeper and one rank."""

    def __init__(self, run: RunPaths, name: str, key: bytes = KEY) -> None:
        self.name = name
        self.store = MemoryStore(1 << 24)
        self.registry = KeeperRegistry(run)
        self.copies = Replicator(self.store, self.registry, name, "127.0.0.1", "", key)
        self.copies.listen()

    def write_snapshot(self, step: int, fill: int, name: str = NAME, **label: object) -> None:
        """Writes a snapshot in a rank's order: invalidation, tensors, record, number, commit word."""
        parts = Parts.of(b"[]", PAGE, RING_SIZE)
        if name not in self.store.names():
            memory = self.store.allocate(parts.data + RING_SIZE * BANK)
            os.pwrite(memory, HEADER.pack(MAGIC, FORMAT, COPIES, *parts), 0)
            os.pwrite(memory, b"[]", parts.layout_at)
            self.store.put(name, {"digest": "x"}, [memory], os.getpid())
        file = self.file(name)
        number = file.commit_word + 1
        record = json.dumps({"step": step, **label}).encode()
        at = parts.record_at(number)
        os.pwrite(file.descriptor, WORD.pack(0), at)
        os.pwrite(file.descriptor, bytes([fill]) * BANK, file.offset_of(number))
        os.pwrite(file.descriptor, RECORD.pack(0, len(record), zlib.crc32(record), 0) + record, at)
        os.pwrite(file.descriptor, WORD.pack(number), at)
        os.pwrite(file.descriptor, WORD.pack(number), COMMIT_AT)

    def file(self, name: str = NAME) -> SnapshotFile:
        return SnapshotFile(self.store.get(name, 0, claim=False, wait=0)[0].descriptors[0])

    def contents(self, name: str = NAME) -> dict[int, int]:
        """Maps the training step of each complete snapshot to the byte that fills its tensors."""
        file = self.file(name)
        data = {
            snapshot.step: os.pread(file.descriptor, BANK, file.offset_of(snapshot.number))
            for snapshot in file.snapshots()
        }
        assert all(set(tensors) == {tensors[0]} for tensors in data.values())
        return {step: tensors[0] for step, tensors in data.items()}

    def die(self) -> None:
        self.copies.listener.close()
        self.store.stopped.set()


@pytest.fixture
def run(tmp_path: Path) -> RunPaths:
    paths = RunPaths(tmp_path)
    replicas = [{"hosts": [f"h{number}"]} for number in range(4)]
    paths.state.write_text(json.dumps({"replicas": replicas, "spares": ["spare"]}))
    return paths


@pytest.fixture
def hosts(run: RunPaths, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Host]]:
    monkeypatch.setattr(network, "SHUTDOWN_POLL_INTERVAL", 0.01)
    result = {name: Host(run, name) for name in ("h0", "h1", "h2", "h3", "spare")}
    yield result
    for host in result.values():
        if not host.store.stopped.is_set():
            host.die()


def test_spare_fetches_the_last_snapshot_of_a_failed_node(hosts: dict[str, Host]) -> None:
    for step, fill in ((8, 1), (16, 2), (24, 3)):
        hosts["h0"].write_snapshot(step, fill)
        hosts["h0"].copies.send_new()
    assert hosts["h2"].contents(f"copy.{NAME}") == {24: 3, 16: 2}
    hosts["h0"].die()
    spare = hosts["spare"]
    assert spare.copies.fetch_if_newer(NAME, os.getpid(), include_previous=False) == "h2"
    assert spare.contents() == {24: 3}
    # From now on the local snapshot is the newest, even before it has been copied.
    spare.write_snapshot(32, 4)
    assert spare.copies.fetch_if_newer(NAME, os.getpid(), include_previous=True) == ""
    assert spare.contents() == {32: 4, 24: 3}


def test_a_waiting_rank_learns_whether_its_newest_snapshot_was_copied(hosts: dict[str, Host]) -> None:
    host = hosts.pop("h0")
    for step, name in ((8, NAME), (8, "0-1.snapshot"), (9, NAME)):
        host.write_snapshot(step, 1, name)
    assert host.copies.copy_now(NAME) == "" and 9 in hosts["h2"].contents(f"copy.{NAME}")
    for neighbor in hosts.values():
        neighbor.die()
    host.write_snapshot(10, 1)
    assert "refused" in host.copies.copy_now(NAME)
    host.die()


def test_dropped_state_leaves_no_copy(hosts: dict[str, Host]) -> None:
    host = hosts["h0"]
    host.write_snapshot(8, 1)
    assert host.copies.copy_now(NAME) == ""
    handle_request(host.store, {"v": VERSION, "op": "drop", "name": NAME}, [], os.getpid(), host.copies)
    assert not hosts["h2"].store.names()
    assert host.copies.fetch_if_newer(NAME, os.getpid(), include_previous=True) == ""


def test_copy_keeps_the_snapshot_that_training_has_resumed_from(hosts: dict[str, Host]) -> None:
    host = hosts["h0"]
    for step in (8, 9):
        host.write_snapshot(step, step)
        host.copies.copy_now(NAME)
    host.file().discard_after(1)  # another rank lacked step 9
    host.copies.copy_now(NAME)
    assert hosts["h2"].contents(f"copy.{NAME}") == {8: 8}
    host.write_snapshot(9, 99)
    host.copies.copy_now(NAME)
    assert hosts["h2"].contents(f"copy.{NAME}") == {9: 99, 8: 8}


def test_remote_copy_is_fetched_only_if_newer(hosts: dict[str, Host]) -> None:
    hosts["h0"].write_snapshot(8, 1)
    hosts["h0"].copies.send_new()
    hosts["spare"].write_snapshot(9, 7)
    assert hosts["spare"].copies.fetch_if_newer(NAME, os.getpid(), include_previous=False) == ""
    hosts["h1"].write_snapshot(7, 7)
    assert hosts["h1"].copies.fetch_if_newer(NAME, os.getpid(), include_previous=False) == "h2"
    assert hosts["h1"].contents() == {8: 1}


def test_interrupted_transfer_preserves_the_previous_snapshot(
    hosts: dict[str, Host], monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts["h0"].write_snapshot(8, 1)
    hosts["h0"].copies.send_new()
    hosts["h0"].write_snapshot(16, 2)
    hosts["h0"].copies.send_new()
    monkeypatch.setattr(sending, "CHUNK_BYTES", PAGE)
    send = sending._send
    sent = []

    def dies(connection: sending.Connection, at: int, data: bytes) -> None:
        sent.append(at)
        if len(sent) == 5:  # header, layout, record invalidation, and one of three pages
            connection.stream.shutdown(socket.SHUT_RDWR)
        send(connection, at, data)

    monkeypatch.setattr(sending, "_send", dies)
    hosts["h0"].write_snapshot(24, 3)
    hosts["h0"].copies._retry_at = dict.fromkeys(("h1", "h3", "spare"), float("inf"))
    hosts["h0"].copies.send_new()
    assert hosts["spare"].copies.fetch_if_newer(NAME, os.getpid(), include_previous=True) == "h2"
    assert hosts["spare"].contents() == {16: 2}


def test_another_neighbor_replaces_a_failed_one(hosts: dict[str, Host]) -> None:
    hosts["h0"].write_snapshot(8, 1)
    hosts["h0"].copies.send_new()
    hosts["h2"].die()
    hosts["h0"].write_snapshot(16, 2)
    hosts["h0"].copies.send_new()
    assert hosts["h3"].contents(f"copy.{NAME}") == {16: 2}
    assert hosts["h0"].registry.locate_copy(NAME) == ("h0", "h3")
    hosts["h3"].die()  # origin and holder are both dead, so the rank must heal from a peer
    assert hosts["spare"].copies.fetch_if_newer(NAME, os.getpid(), include_previous=False) == ""


def test_previous_holder_releases_its_copy(hosts: dict[str, Host]) -> None:
    hosts["h0"].write_snapshot(8, 1)
    hosts["h0"].copies.send_new()
    hosts["h0"].copies._retry_at["h2"] = float("inf")
    hosts["h0"].write_snapshot(16, 2)
    hosts["h0"].copies.send_new()
    assert f"copy.{NAME}" in hosts["h3"].store.names() and not hosts["h2"].store.names()


def test_only_chunks_that_have_changed_are_sent(hosts: dict[str, Host], monkeypatch: pytest.MonkeyPatch) -> None:
    offsets: list[int] = []
    send = sending._send
    monkeypatch.setattr(sending, "_send", lambda link, at, data: (offsets.append(at), send(link, at, data)))
    for step in (8, 16, 24):
        offsets.clear()
        hosts["h0"].write_snapshot(step, 1)
        hosts["h0"].copies.send_new()
        tensors = [at for at in offsets if at >= hosts["h0"].file().parts.data]
        assert len(tensors) == (1 if step < 24 else 0)
    assert hosts["h2"].contents(f"copy.{NAME}") == {24: 1, 16: 1}


def test_overwritten_snapshot_is_abandoned_and_slows_the_rank(
    hosts: dict[str, Host], monkeypatch: pytest.MonkeyPatch
) -> None:
    host = hosts["h0"]
    send = sending._send

    def slow(connection: sending.Connection, at: int, data: bytes) -> None:
        if at >= host.file().parts.data and host.file().commit_word == 1:
            host.write_snapshot(16, 2), host.write_snapshot(24, 3)
        send(connection, at, data)

    monkeypatch.setattr(sending, "_send", slow)
    host.write_snapshot(8, 1)
    host.copies.send_new()
    assert f"copy.{NAME}" not in hosts["h2"].store.names()
    assert COPY_SECONDS.unpack(os.pread(host.file().descriptor, COPY_SECONDS.size, COPY_SECONDS_AT))[0] > 0
    host.copies.send_new()
    assert hosts["h2"].contents(f"copy.{NAME}") == {24: 3}


def test_keeper_with_the_wrong_key_cannot_fetch_or_store(
    hosts: dict[str, Host], run: RunPaths, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(network, "HANDSHAKE_SECONDS", 0.5)
    hosts["h0"].write_snapshot(8, 1)
    hosts["h0"].copies.send_new()
    stranger = Host(run, "h1", key=b"x" * 32)
    assert stranger.copies.fetch_if_newer(NAME, os.getpid(), include_previous=False) == ""
    stranger.write_snapshot(8, 1, "1-0.snapshot")
    stranger.copies.send_new()
    assert not any("copy.1-0.snapshot" in host.store.names() for host in hosts.values())
    stranger.die()


@pytest.mark.parametrize(
    "message",
    [{}, {"op": "hold"}, {"op": "hold", "name": "../x"}, {"op": "run", "name": "x"},
     {"op": "hold", "name": "x", "bytes": "many", "meta": {}, "head": ""},
     {"op": "hold", "name": "x", "bytes": 1 << 40, "meta": {}, "head": ""},
     {"op": "give", "name": "x", "include_previous": False, "newer_than": 0}],
)  # fmt: skip
def test_malformed_request_is_rejected_with_a_reason(hosts: dict[str, Host], message: dict[str, object]) -> None:
    address = hosts["h0"].registry.find("h1")
    assert address is not None
    with hosts["h0"].copies._connected(address) as connection:
        connection.send_message(message)
        reply = connection.receive_message()
    assert reply["ok"] is False and reply["why"]


def test_ranks_of_a_replica_are_copied_at_one_step() -> None:
    ahead = [SnapshotInfo(3, 24, 7), SnapshotInfo(2, 16, 6)]
    behind = [SnapshotInfo(2, 16, 5), SnapshotInfo(1, 8, 4)]
    result = latest_common_snapshots(
        {"0-0.snapshot": ahead, "0-1.snapshot": behind, "1-0.snapshot": ahead, "2-0.snapshot": []}
    )
    assert {name: snapshot.step for name, snapshot in result.items()} == {
        "0-0.snapshot": 16, "0-1.snapshot": 16, "1-0.snapshot": 24,
    }  # fmt: skip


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
    monkeypatch.setattr(copying, "STARTUP_DELAY", 1000.0)
    searches: list[str] = []
    monkeypatch.setattr(KeeperRegistry, "neighbors", lambda _, host: searches.append(host) or [])
    alone = Host(run, "h0")
    for step in range(5):
        alone.write_snapshot(step, 1)
        alone.copies.send_new()
    alone.die()
    assert searches == ["h0"]


def test_too_frequent_snapshots_are_logged(
    hosts: dict[str, Host], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def overtaken(*_: object) -> None:
        raise sending.SnapshotOverwritten

    monkeypatch.setattr(copying, "send_snapshot", overtaken)
    hosts["h0"].write_snapshot(8, 1)
    hosts["h0"].copies.send_new()
    assert "0-0.snapshot" not in capsys.readouterr().err
    hosts["h0"].copies.send_new()
    assert "snapshots of 0-0.snapshot come faster than they can be copied" in capsys.readouterr().err


def test_nodes_of_the_only_replica_copy_to_each_other_and_not_all_to_the_spare() -> None:
    nodes = [f"n{number}" for number in range(16)]
    groups = host_groups({"replicas": [{"hosts": nodes}], "spares": ["spare"]})
    assert {candidates(node, groups)[0] for node in nodes} == set(nodes)
    assert candidates("n0", host_groups({"replicas": [{"hosts": ["n0"]}], "spares": ["spare"]})) == ["spare"]


def test_ranks_of_a_multi_node_replica_leave_time_for_a_round_of_copies(hosts, monkeypatch) -> None:
    host = hosts["h0"]
    host.copies._multi_node = True
    host.write_snapshot(8, 1)
    monkeypatch.setattr(copying, "POLL_INTERVAL", 100.0)
    host.copies.send_new()
    assert COPY_SECONDS.unpack(os.pread(host.file().descriptor, COPY_SECONDS.size, COPY_SECONDS_AT))[0] > 200


def test_new_keeper_of_a_failed_neighbor_gets_the_next_copy(run: RunPaths, hosts: dict[str, Host]) -> None:
    host = hosts["h0"]
    for name in hosts.keys() - {"h0"}:
        hosts[name].die()
    host.write_snapshot(1, 1)
    assert host.copies.copy_now(NAME)
    hosts["h1"] = Host(run, "h1")
    host.copies._candidates_expire = 0.0
    assert host.copies.copy_now(NAME) == ""
    assert hosts["h1"].contents(f"copy.{NAME}") == {1: 1}
