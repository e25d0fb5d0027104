"""Checkpoints in the memory of several keepers, which run in one process and connect over loopback."""

import asyncio
import itertools
import json
import math
import os
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from slurm_ft.controller.checkpoints import last_write
from slurm_ft.controller.checkpoints import write_behind as background_writes
from slurm_ft.controller.checkpoints.last_write import LastWrite
from slurm_ft.controller.checkpoints.write_behind import WriteBehind
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.core.state import State
from slurm_ft.head.headless import store_held_states
from slurm_ft.keeper import network, piece_service, pieces, remote, server, write_behind
from slurm_ft.keeper.memory_format import DIVERGED, SNAPSHOT_NUMBER
from slurm_ft.keeper.pieces import Piece
from slurm_ft.keeper.remote import RemoteKeepers
from slurm_ft.keeper.sending import SnapshotOverwritten
from slurm_ft.run_folder import jit_files
from slurm_ft.run_folder.event_log import read
from slurm_ft.util import durable
from tests.support.waiting import STARTUP, wait_until
from tests.unit.keeper import storing_cluster
from tests.unit.keeper.nodes import BANK, PARTS
from tests.unit.keeper.storing_cluster import NAMES

cluster = storing_cluster.cluster  # the fixture
full = storing_cluster.full  # the fixture


def test_each_piece_is_written_once_although_a_keeper_dies(cluster, monkeypatch):
    manifest = cluster.hand_over(5, "h0", "h1", "h2")
    holdings = cluster.remote.survey(NAMES)
    cluster.hosts["h1"].die()
    written = []
    writing = jit_files.writing
    monkeypatch.setattr(jit_files, "writing", lambda place, piece: written.append(piece) or writing(place, piece))
    assert cluster.store(manifest, holdings) == cluster.places[0]
    assert sorted(written) == sorted(manifest.pieces())
    assert all((cluster.places[0] / name).read_bytes() == name.encode() for name in written)
    assert jit_files.read_manifests(cluster.places) == {"step-5": manifest}


@pytest.fixture
def slow_flush(monkeypatch):
    """Blocks the flushes of pieces until the event is set."""
    may_end = threading.Event()
    flush = durable.flush

    def blocking(path):
        if os.path.basename(path).startswith(".rank-"):
            may_end.wait(STARTUP)
        flush(path)

    monkeypatch.setattr(durable, "flush", blocking)
    yield may_end
    may_end.set()


def after_probes(cluster, host, count, action):
    """Calls `action` once a keeper has been asked `count` times whether it is alive."""
    operations = cluster.hosts[host].endpoint.listener.operations
    answer = operations["has"]
    probes = itertools.count(1)

    def counting(connection, request):
        if next(probes) == count:
            action()
        answer(connection, request)

    operations["has"] = counting


def test_keeper_that_flushes_for_longer_than_the_timeout_is_alive(cluster, slow_flush):
    manifest = cluster.hand_over(5, "h0")
    after_probes(cluster, "h0", 20, slow_flush.set)
    store_held_states(cluster.paths, Policy(jit_timeout=0.02))
    assert [event.data["complete"] for event in read(cluster.paths.events)] == [True]
    assert jit_files.is_stored(cluster.places[:1], manifest)


def test_frozen_keeper_is_given_up_although_storage_may_take_forever(cluster, slow_flush, monkeypatch):
    manifest = cluster.hand_over(5, "h0")
    holdings = cluster.remote.survey(NAMES)
    cluster.hosts["h0"].endpoint.listener.operations["has"] = lambda *_: slow_flush.wait()
    monkeypatch.setattr(remote, "HANDSHAKE_SECONDS", 0.02)
    cluster.remote = RemoteKeepers(cluster.paths, stall=0.02, patience=math.inf)
    with pytest.raises(write_behind.NotStored, match="the keeper on h0 does not respond"):
        cluster.store(manifest, holdings)


def test_write_that_hangs_for_good_is_blamed_on_storage(cluster, slow_flush):
    manifest = cluster.hand_over(5, "h0")
    cluster.remote = RemoteKeepers(cluster.paths, stall=0.02, patience=0.05)
    with pytest.raises(write_behind.NotStored, match="storage has not responded to the keeper on h0"):
        cluster.store(manifest)


def test_long_write_counts_as_a_sign_of_the_controller(cluster, monkeypatch):
    """During the last write, the controller sends no requests, and state.json may be on a full disk."""
    monkeypatch.setattr(piece_service, "PROGRESS_INTERVAL", -1.0)
    cluster.store(cluster.hand_over(5, "h0"))
    assert cluster.note_activity.called


def test_failed_write_frees_its_space_and_goes_to_the_next_place(cluster, full):
    manifest = cluster.hand_over(5, "h0")
    full.add(cluster.places[0])
    assert cluster.store(manifest) == cluster.places[1]
    assert not [path for path in cluster.places[0].rglob("*") if path.is_file()]
    assert jit_files.is_stored(cluster.places[1:], manifest)


def test_background_write_leaves_room_for_the_script(cluster, monkeypatch):
    manifest = cluster.hand_over(5, "h0")
    monkeypatch.setattr(write_behind, "free_bytes", lambda place: 150)
    with pytest.raises(write_behind.NotStored, match="only 150 B are free"):
        cluster.store(manifest)
    assert cluster.store(manifest, is_last_chance=True) == cluster.places[0]


def test_state_on_one_node_is_copied_to_a_second(cluster):
    manifest = cluster.hand_over(5, "h0")
    write_behind.copy_lone_pieces(cluster.remote, cluster.remote.survey(NAMES), manifest, NAMES)
    wait_until(lambda: cluster.remote.has("h1", manifest.training, manifest.pieces(), 5.0))
    cluster.hosts["h0"].die()
    assert cluster.survey().unstored == [manifest]
    assert cluster.remote.read("h1", manifest.training, manifest.record) == manifest.record.encode()


def test_memory_is_released_only_when_storage_has_the_state_and_training_has_resumed(cluster):
    older = cluster.hand_over(4, "h0")
    manifest = cluster.hand_over(5, "h0")
    assert cluster.survey(training={0}).unstored == [manifest]
    assert not cluster.stores["h0"].has(older.training, older.record)
    cluster.store(manifest)
    assert cluster.survey().stored == [manifest]
    cluster.survey(training={0})
    assert cluster.stores["h0"].inventory() == ([], {})


def test_another_survivors_state_of_the_step_stays_until_the_newest_is_stored(cluster):
    first = cluster.hand_over(5, "h0")
    second = first._replace(name="step-5-later", exchange="exchange-6")
    for name in second.pieces():
        cluster.stores["h1"].put(second, name, Piece.of(iter([name.encode()])))
    assert cluster.survey().unstored == [second]
    assert cluster.stores["h0"].has(first.training, first.record)
    cluster.store(second)
    assert cluster.survey().stored == [second]
    assert cluster.stores["h0"].inventory() == ([], {})


def test_survey_asks_again_if_the_keepers_gave_up_on_a_paused_controller(cluster, monkeypatch):
    manifest = cluster.hand_over(5, "h0")
    operations = cluster.hosts["h0"].endpoint.listener.operations
    answer = operations["list"]
    monkeypatch.setattr(remote, "HANDSHAKE_SECONDS", 0.0)  # so that any failure counts as slow
    operations["list"] = lambda connection, request: operations.update(list=answer)  # hangs up, once
    assert cluster.survey().unstored == [manifest]


def test_all_ranks_get_the_same_admission_and_an_older_state_makes_room(cluster, monkeypatch):
    older = cluster.hand_over(4, "h0")
    store = cluster.stores["h0"]
    manifest = cluster.manifest(5, shares=4, exchange="exchange-5")
    monkeypatch.setattr(pieces, "available_memory", lambda: 10)
    assert not store.admit(manifest, "large", 1000) and store.has(older.training, older.record)
    assert store.admit(manifest, "small", 50) and not store.has(older.training, older.record)
    monkeypatch.setattr(pieces, "available_memory", lambda: 0)
    assert store.admit(manifest, "small", 50)


def test_newest_snapshot_of_all_ranks_is_stored_from_a_lost_nodes_copy(cluster):
    manifest = cluster.snapshot(7, 0)
    cluster.snapshot(7, 1)
    cluster.snapshot(8, 0)
    assert cluster.survey(running={0: 1}).unstored == []
    cluster.hosts["h1"].die()
    assert cluster.survey(saved={0: 8}).unstored == []
    assert cluster.survey(saved={0: 7}).unstored == [manifest]  # the script's own checkpoint may be less complete
    assert cluster.survey(running={0: 2}).unstored == [manifest]
    data = (cluster.store(manifest) / manifest.of_rank(1)).read_bytes()
    assert data[PARTS.data :] == bytes([7]) * BANK and data[PARTS.records] == SNAPSHOT_NUMBER


@pytest.mark.parametrize("has_memory", [True, False])
def test_snapshot_that_training_overwrites_is_stored_whole_or_not_at_all(cluster, monkeypatch, has_memory):
    manifest = cluster.snapshot(7, 0)._replace(ranks=1)
    monkeypatch.setattr(piece_service, "available_memory", lambda: has_memory << 30)
    writing = jit_files.writing

    def slow(place, piece):
        for step in (8, 9):
            cluster.snapshot(step, 0)
        return writing(place, piece)

    monkeypatch.setattr(jit_files, "writing", slow)
    if has_memory:
        assert (cluster.store(manifest) / manifest.of_rank(0)).read_bytes().endswith(bytes([7]) * BANK)
    else:
        with pytest.raises(SnapshotOverwritten):
            cluster.store(manifest)
        assert not jit_files.stored_pieces(cluster.places, manifest)


def test_stages_of_a_step_keep_the_small_state_that_they_share(cluster, full):
    stored = cluster.hand_over(5, "h0")
    cluster.store(stored)
    later = stored._replace(name="step-5.1", stage=1)
    store = cluster.stores["h0"]
    store.put(later, later.record, Piece.of(iter([b"first"])))
    cluster.survey(training={0})
    for name in later.common_pieces():
        store.put(later, name, Piece.of(iter([b"rest"])))
    assert cluster.remote.survey(NAMES).is_complete(later)
    full.update(cluster.places)
    with pytest.raises(write_behind.NotStored):
        cluster.store(later)
    assert jit_files.is_stored(cluster.places, stored)
    assert jit_files.read_manifests(cluster.places).keys() == {stored.name}


@pytest.mark.parametrize(
    ("checkpoints", "is_written"),
    [([(9, ".")], False), ([(7, ".")], False), ([(6, ".")], True), ([(9, "gone")], True), ([(9, "."), (6, ".")], True)],
)
def test_snapshot_is_written_only_if_a_restart_would_use_it(cluster, checkpoints, is_written):
    manifest = cluster.snapshot(7, 0)
    cluster.snapshot(7, 1)
    folder = cluster.places[0]
    folder.mkdir()
    notes = {"checkpoints": [(step, str(folder / path)) for step, path in checkpoints]}
    (folder / jit_files.TRAINING_NOTES).write_text(json.dumps(notes))
    assert cluster.survey().unstored == [manifest] * is_written
    assert cluster.survey(saved={0: 8}).unstored == []


def test_diverged_snapshot_does_not_replace_a_good_one(cluster):
    good = cluster.snapshot(7, 0)
    cluster.snapshot(7, 1)
    for rank in (0, 1):
        cluster.snapshot(8, rank, **{DIVERGED: True})
    assert cluster.survey().unstored == [good]


def test_parallel_writes_share_the_spare_memory_of_their_node(cluster, monkeypatch):
    manifest = cluster.manifest(7)
    for rank in (0, 1):
        cluster.hosts["h0"].write_snapshot(7, 7, f"0-{rank}.snapshot.0", manifest=manifest._asdict(), rank=rank)
    (shard,) = cluster.stores["h0"].get(manifest.training, [manifest.of_rank(0)])
    monkeypatch.setattr(piece_service, "available_memory", lambda: piece_service.SPARE_MEMORY_FACTOR * shard.size)
    both_write = threading.Barrier(2, timeout=60)
    are_copies = []

    def write(place, name, piece, report_progress):
        are_copies.append(isinstance(piece, Piece))
        both_write.wait()

    monkeypatch.setattr(piece_service, "_write_piece", write)
    cluster.store(manifest)
    assert sorted(are_copies) == [False, True]


def test_failed_background_write_is_tried_again_and_reported_once(cluster, full, monkeypatch):
    monkeypatch.setattr(background_writes, "RETRY_INTERVAL", 0.0)
    manifest = cluster.hand_over(5, "h0")
    full.update(cluster.places)
    notes = []
    supervisor = SimpleNamespace(state=SimpleNamespace(replicas=[], stop=""), note=notes.append, record=Mock())
    keepers = SimpleNamespace(copies=1, usable_hosts=lambda state: NAMES)

    async def main():
        background = WriteBehind(cluster.paths, Policy(), supervisor, None, keepers, list)
        for has_room in (False, False, True):
            if has_room:
                full.clear()
            await background.start_writes()
            wait_until(lambda: not background.writes.latest[manifest.training].is_running)
            background.check()

    asyncio.run(main())
    assert jit_files.is_stored(cluster.places, manifest)
    assert ["only in memory" in note for note in notes] == [True]


def test_keeper_outlasts_a_full_disk_while_the_controller_asks_it(cluster, tmp_path_factory, monkeypatch):
    """state.json does not change, and each round of the keeper's loop takes a simulated second."""
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(server, "time", clock)
    monkeypatch.setattr(background_writes, "time", clock)
    policy = Policy(orphan_timeout=6.0)
    background = WriteBehind(cluster.paths, policy, None, None, None, list)
    store = cluster.hosts["h0"].store
    keeper = server.KeeperServer(tmp_path_factory.mktemp("k") / "s", store, cluster.paths.state, policy.orphan_timeout)
    cluster.paths.spec.write_text(json.dumps(RunSpec("r", ReplicaSpec(("true",)), cluster="local").to_json()))
    cluster.paths.endpoint.write_text("http://127.0.0.1:1")
    monkeypatch.setattr(server, "address_towards", lambda endpoint: "127.0.0.1")
    monkeypatch.setattr(server, "KeeperEndpoint", lambda *_: cluster.hosts["h0"].endpoint)
    monkeypatch.setattr(network.Listener, "start", lambda listener: None)  # it is running
    server.join_network(keeper, cluster.paths, store, "h0", copies=1)

    def accept():
        clock.now += 1
        if clock.now < 30:
            background.check()
        if background._wanted.is_set():
            background._wanted.clear()
            cluster.survey()
        raise TimeoutError

    keeper.close()
    keeper._socket = SimpleNamespace(accept=accept)
    assert "no controller" in keeper._run() and clock.now > 30


def end_run(cluster, outage_timeout, on_note):
    """Ends a run that has failed, and returns the data of the events that this records."""
    events = []
    replica = SimpleNamespace(id=0, attempt=1, state=State.FAILED, jit=SimpleNamespace(round=0))
    state = SimpleNamespace(replicas=[replica], uses_torchft=False, stop="", stop_code=0, stop_reason=None)

    def record(kind, *who, **data):
        if kind is Kind.NOTE:
            on_note(data["text"])
        else:
            events.append((kind, *who, data))

    supervisor = SimpleNamespace(state=state, note=on_note, record=record)
    keepers = SimpleNamespace(are_running=True, copies=2, usable_hosts=lambda state: NAMES)
    stopper = SimpleNamespace(hurried=False, effects=SimpleNamespace(cancelled=False))
    deadline = SimpleNamespace(stopper=stopper, endangers_requeue=lambda: False)
    policy = Policy(outage_timeout=outage_timeout)

    async def main():
        background = WriteBehind(cluster.paths, policy, supervisor, None, keepers, list)
        last = LastWrite(policy, supervisor, background, deadline, lambda: None)
        assert last.may_end(0) and not last.may_end(1)
        await last.run()
        assert last.may_end(1)

    asyncio.run(main())
    return events


def test_run_holds_the_last_copy_until_there_is_room(cluster, full, monkeypatch):
    monkeypatch.setattr(last_write, "RETRY_INTERVAL", 0.01)
    manifest = cluster.hand_over(5, "h0")
    full.update(cluster.places)
    notes = []

    def make_room(text):
        notes.append(text)
        if "Make room" in text:
            full.clear()

    ((kind, _, data),) = end_run(cluster, 3600, make_room)
    assert (kind, data["step"]) == (Kind.JIT_STORED, 5)
    assert jit_files.is_stored(cluster.places, manifest)
    assert any("Disk quota exceeded" in note and "--outage-timeout" in note for note in notes)


def test_run_says_when_it_has_given_the_state_up(cluster, full):
    cluster.hand_over(5, "h0")
    full.update(cluster.places)
    ((kind, _, data),) = end_run(cluster, 0.01, print)
    assert kind is Kind.JIT_ENDED and data["lost"] and data["step"] == 5 and "quota" in data["error"]
    assert not os.path.exists(cluster.places[0] / "step-5")
