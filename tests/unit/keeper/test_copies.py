"""Copies of snapshots in a neighbor's memory: keepers in one process, which talk to each other over loopback."""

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
from slurm_ft.keeper import sending
from slurm_ft.keeper.copies import Replicator, latest_common_snapshots
from slurm_ft.keeper.memory_format import (  # fmt: skip
    COMMIT_AT,
    COPIES,
    COPY_SECONDS,
    COPY_SECONDS_AT,
    FORMAT,
    HEADER,
    MAGIC,
    PAGE,
    RECORD,
    SLOTS,
    WORD,
    Parts,
)
from slurm_ft.keeper.memory_format import SnapshotFile as File
from slurm_ft.keeper.memory_format import SnapshotInfo as Whole
from slurm_ft.keeper.neighbors import KeeperAddress, KeeperRegistry, candidates, rank_neighbors, switch_of
from slurm_ft.keeper.store import MemoryStore
from slurm_ft.paths import RunPaths

KEY = bytes(32)
NAME = "0-0.snapshot"
SLOT = 3 * PAGE


class Host:
    """A host with its keeper, and what its rank has kept."""

    def __init__(self, run: RunPaths, name: str, key: bytes = KEY) -> None:
        self.name, self.shelf, self.directory = name, MemoryStore(1 << 24), KeeperRegistry(run)
        self.copies = Replicator(self.shelf, self.directory, name, "127.0.0.1", "", key)
        self.copies.listen()

    def keep(self, step: int, fill: int, name: str = NAME) -> None:
        """As a rank does: the record is struck out, then tensors, record, number, and the commit word."""
        parts = Parts.of(b"[]", PAGE, SLOTS)
        if name not in self.shelf.names():
            memory = self.shelf.make(parts.data + SLOTS * SLOT)
            os.pwrite(memory, HEADER.pack(MAGIC, FORMAT, COPIES, *parts), 0)
            os.pwrite(memory, b"[]", parts.layout_at)
            self.shelf.put(name, {"digest": "x"}, [memory], os.getpid())
        file = self.file(name)
        number, record = file.word + 1, json.dumps({"step": step}).encode()
        at = parts.record_at(number)
        os.pwrite(file.descriptor, WORD.pack(0), at)
        os.pwrite(file.descriptor, bytes([fill]) * SLOT, file.slot_at(number))
        os.pwrite(file.descriptor, RECORD.pack(0, len(record), zlib.crc32(record), 0) + record, at)
        os.pwrite(file.descriptor, WORD.pack(number), at)
        os.pwrite(file.descriptor, WORD.pack(number), COMMIT_AT)

    def file(self, name: str = NAME) -> File:
        return File(self.shelf.get(name, 0, claim=False, wait=0)[0].descriptors[0])

    def kept(self, name: str = NAME) -> dict[int, int]:
        """The steps of what is whole, and what their tensors are filled with."""
        file = self.file(name)
        data = {found.step: os.pread(file.descriptor, SLOT, file.slot_at(found.number)) for found in file.snapshots()}
        assert all(set(tensors) == {tensors[0]} for tensors in data.values())
        return {step: tensors[0] for step, tensors in data.items()}

    def die(self) -> None:
        self.copies.close()
        self.shelf.stopped.set()


@pytest.fixture
def run(tmp_path: Path) -> RunPaths:
    paths = RunPaths(tmp_path)
    replicas = [{"hosts": [f"h{number}"]} for number in range(4)]
    paths.state.write_text(json.dumps({"replicas": replicas, "spares": ["spare"]}))
    return paths


@pytest.fixture
def hosts(run: RunPaths, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Host]]:
    monkeypatch.setattr(copying, "POLL_INTERVAL", 0.01)
    found = {name: Host(run, name) for name in ("h0", "h1", "h2", "h3", "spare")}
    yield found
    for host in found.values():
        if not host.shelf.stopped.is_set():
            host.die()


def test_a_spare_gets_the_last_snapshot_of_a_host_that_is_gone(hosts: dict[str, Host]) -> None:
    for step, fill in ((8, 1), (16, 2), (24, 3)):
        hosts["h0"].keep(step, fill)
        hosts["h0"].copies.look()
    assert hosts["h2"].kept(f"copy.{NAME}") == {24: 3, 16: 2}
    hosts["h0"].die()
    spare = hosts["spare"]
    assert spare.copies.bring(NAME, os.getpid(), both=False) == "h2"
    assert spare.kept() == {24: 3}
    # Its own is the newest from then on, also before the first copy of it.
    spare.keep(32, 4)
    assert spare.copies.bring(NAME, os.getpid(), both=True) == ""
    assert spare.kept() == {32: 4, 24: 3}


def test_what_is_of_another_host_is_fetched_only_if_it_is_newer(hosts: dict[str, Host]) -> None:
    hosts["h0"].keep(8, 1)
    hosts["h0"].copies.look()
    hosts["spare"].keep(9, 7)
    assert hosts["spare"].copies.bring(NAME, os.getpid(), both=False) == ""
    hosts["h1"].keep(7, 7)
    assert hosts["h1"].copies.bring(NAME, os.getpid(), both=False) == "h2"
    assert hosts["h1"].kept() == {8: 1}


def test_half_a_copy_does_not_count_and_the_whole_one_before_it_does(
    hosts: dict[str, Host], monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts["h0"].keep(8, 1)
    hosts["h0"].copies.look()
    hosts["h0"].keep(16, 2)
    hosts["h0"].copies.look()
    monkeypatch.setattr(sending, "CHUNK_BYTES", PAGE)
    send, sent = sending._send, []

    def dies(connection: sending.Connection, at: int, data: bytes) -> None:
        sent.append(at)
        if len(sent) == 5:  # header, layout, the struck record, and one of three pages
            connection.stream.shutdown(socket.SHUT_RDWR)
        send(connection, at, data)

    monkeypatch.setattr(sending, "_send", dies)
    hosts["h0"].keep(24, 3)
    hosts["h0"].copies._avoided = dict.fromkeys(("h1", "h3", "spare"), float("inf"))
    hosts["h0"].copies.look()
    assert hosts["spare"].copies.bring(NAME, os.getpid(), both=True) == "h2"
    assert hosts["spare"].kept() == {16: 2}


def test_another_neighbor_takes_the_copies_of_one_that_died(hosts: dict[str, Host]) -> None:
    hosts["h0"].keep(8, 1)
    hosts["h0"].copies.look()
    hosts["h2"].die()
    hosts["h0"].keep(16, 2)
    hosts["h0"].copies.look()
    assert hosts["h3"].kept(f"copy.{NAME}") == {16: 2}
    assert hosts["h0"].directory.locate_copy(NAME) == ("h0", "h3")
    hosts["h3"].die()  # both of a pair: nothing is brought, and the rank goes to its peers
    assert hosts["spare"].copies.bring(NAME, os.getpid(), both=False) == ""


def test_a_neighbor_that_has_the_copy_no_more_gives_its_memory_back(hosts: dict[str, Host]) -> None:
    hosts["h0"].keep(8, 1)
    hosts["h0"].copies.look()
    hosts["h0"].copies._avoided["h2"] = float("inf")
    hosts["h0"].keep(16, 2)
    hosts["h0"].copies.look()
    assert f"copy.{NAME}" in hosts["h3"].shelf.names() and not hosts["h2"].shelf.names()


def test_only_chunks_that_have_changed_are_sent(hosts: dict[str, Host], monkeypatch: pytest.MonkeyPatch) -> None:
    places: list[int] = []
    send = sending._send
    monkeypatch.setattr(sending, "_send", lambda link, at, data: (places.append(at), send(link, at, data)))
    for step in (8, 16, 24):
        places.clear()
        hosts["h0"].keep(step, 1)
        hosts["h0"].copies.look()
        tensors = [at for at in places if at >= hosts["h0"].file().parts.data]
        assert len(tensors) == (1 if step < 24 else 0)
    assert hosts["h2"].kept(f"copy.{NAME}") == {24: 1, 16: 1}


def test_a_snapshot_that_is_written_over_on_its_way_is_given_up_and_the_rank_is_told(
    hosts: dict[str, Host], monkeypatch: pytest.MonkeyPatch
) -> None:
    host, send = hosts["h0"], sending._send

    def slow(connection: sending.Connection, at: int, data: bytes) -> None:
        if at >= host.file().parts.data and host.file().word == 1:
            host.keep(16, 2), host.keep(24, 3)
        send(connection, at, data)

    monkeypatch.setattr(sending, "_send", slow)
    host.keep(8, 1)
    host.copies.look()
    assert f"copy.{NAME}" not in hosts["h2"].shelf.names()
    assert COPY_SECONDS.unpack(os.pread(host.file().descriptor, COPY_SECONDS.size, COPY_SECONDS_AT))[0] > 0
    host.copies.look()
    assert hosts["h2"].kept(f"copy.{NAME}") == {24: 3}


def test_who_has_not_the_key_of_the_run_gets_and_gives_nothing(
    hosts: dict[str, Host], run: RunPaths, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copying, "HANDSHAKE_SECONDS", 0.5)
    hosts["h0"].keep(8, 1)
    hosts["h0"].copies.look()
    stranger = Host(run, "h1", key=b"x" * 32)
    assert stranger.copies.bring(NAME, os.getpid(), both=False) == ""
    stranger.keep(8, 1, "1-0.snapshot")
    stranger.copies.look()
    assert not any("copy.1-0.snapshot" in host.shelf.names() for host in hosts.values())
    stranger.die()


@pytest.mark.parametrize(
    "asked",
    [{}, {"op": "hold"}, {"op": "hold", "name": "../x"}, {"op": "run", "name": "x"},
     {"op": "hold", "name": "x", "bytes": "many", "meta": {}, "head": ""},
     {"op": "hold", "name": "x", "bytes": 1 << 40, "meta": {}, "head": ""},
     {"op": "give", "name": "x", "both": False, "newer_than": 0}],
)  # fmt: skip
def test_a_request_that_makes_no_sense_is_refused_in_words(hosts: dict[str, Host], asked: dict[str, object]) -> None:
    place = hosts["h0"].directory.find("h1")
    assert place is not None
    with hosts["h0"].copies._connected(place) as connection:
        connection.send_message(asked)
        answer = connection.receive_message()
    assert answer["ok"] is False and answer["why"]


def test_ranks_of_a_replica_are_copied_at_one_step() -> None:
    ahead, behind = [Whole(3, 24, 7), Whole(2, 16, 6)], [Whole(2, 16, 5), Whole(1, 8, 4)]
    found = latest_common_snapshots(
        {"0-0.snapshot": ahead, "0-1.snapshot": behind, "1-0.snapshot": ahead, "2-0.snapshot": []}
    )
    assert {name: snapshot.step for name, snapshot in found.items()} == {
        "0-0.snapshot": 16, "0-1.snapshot": 16, "1-0.snapshot": 24,
    }  # fmt: skip


def test_no_two_hosts_have_the_same_neighbor_and_none_is_of_the_same_replica() -> None:
    groups = [["a0", "a1"], ["b0", "b1"], ["c0", "c1"], ["d0", "d1"]]
    first = {host: candidates(host, groups)[0] for group in groups for host in group}
    assert sorted(first.values()) == sorted(first)
    assert all(host[0] != neighbor[0] for host, neighbor in first.items())
    assert candidates("a0", [["a0", "a1"]]) == ["a1"]  # better than none
    assert candidates("a0", [["a0"]]) == [] and candidates("gone", [["a0"]]) == ["a0"]


def test_a_host_on_another_switch_is_preferred_and_then_who_has_the_copy() -> None:
    switch = switch_of({"SLURM_TOPOLOGY_ADDR": "root.s1.node3"})
    found = [
        ("a", KeeperAddress("", 1, switch)),
        ("b", KeeperAddress("", 1, "root.s2")),
        ("c", KeeperAddress("", 1, "root.s2")),
    ]
    assert [host for host, _ in rank_neighbors(found, switch, "c")] == ["c", "b", "a"]
    assert [host for host, _ in rank_neighbors(found, "", "a")] == ["a", "b", "c"]
    assert switch_of({"SLURM_TOPOLOGY_ADDR": "node3"}) == switch_of({}) == ""


@pytest.mark.parametrize(
    ("keeper", "number", "replicas", "words"),
    [("off", 2, 2, "--copies is 2 with --keeper off"), ("live", 2, 2, "--copies is 2 with --keeper live"),
     ("snapshot", 3, 2, "--copies is 3"), ("snapshot", 0, 2, "--copies is 0"),
     ("both", 2, 1, "--copies is 2 with 1 host")],
)  # fmt: skip
def test_copies_that_cannot_be_had_are_refused_with_a_hint(keeper: str, number: int, replicas: int, words: str) -> None:
    with pytest.raises(SpecError, match=words):
        RunSpec("r", ReplicaSpec(("true",), keeper=keeper, copies=number), replicas).validate()


def test_without_a_neighbor_the_run_folder_is_not_read_all_the_time(
    run: RunPaths, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copying, "STARTUP_DELAY", 1000.0)
    searches: list[str] = []
    monkeypatch.setattr(KeeperRegistry, "neighbors", lambda _, host: searches.append(host) or [])
    alone = Host(run, "h0")
    for step in range(5):
        alone.keep(step, 1)
        alone.copies.look()
    alone.die()
    assert searches == ["h0"]


def test_snapshots_that_come_too_fast_to_be_copied_are_told_of(
    hosts: dict[str, Host], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def overtaken(*_: object) -> None:
        raise sending.SnapshotOverwritten

    monkeypatch.setattr(copying, "send_snapshot", overtaken)
    hosts["h0"].keep(8, 1)
    hosts["h0"].copies.look()
    assert "0-0.snapshot" not in capsys.readouterr().err
    hosts["h0"].copies.look()
    assert "snapshots of 0-0.snapshot come faster than they can be copied" in capsys.readouterr().err
