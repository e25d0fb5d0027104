"""Aborting collectives with a lost replica, with real sockets and a fake Manager."""

from __future__ import annotations

import os
import socket
import threading
import time
import weakref
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from slurm_ft import env
from slurm_ft.core.spec import Policy
from slurm_ft.core.timeouts import rank_timeouts
from slurm_ft.train import notices
from slurm_ft.train.replicas import group_setup, survivors
from slurm_ft.train.runtime import refusal
from slurm_ft.train.runtime.communication.connections import shut_down
from slurm_ft.train.runtime.rank_info import RankInfo
from tests.support.waiting import wait_until


class Listener:
    """A peer's end: a TCP server of this process, and what was connected to it."""

    def __init__(self) -> None:
        self.server = socket.create_server(("127.0.0.1", 0))
        self.ends: list[socket.socket] = []

    def connect(self) -> socket.socket:
        here = socket.create_connection(self.server.getsockname())
        self.ends += [here, self.server.accept()[0]]
        return here

    def close(self) -> None:
        for end in [*self.ends, self.server]:
            end.close()


@pytest.fixture
def peer() -> Iterator[Listener]:
    listener = Listener()
    yield listener
    listener.close()


class ProcessGroupOther:
    """A fake torchft process group whose `configure` opens connections."""

    def __init__(self, peer: Listener) -> None:
        self._timeout = timedelta(seconds=7)
        self.peer = peer
        self.connections = []
        self.aborts = 0
        self.proceed = threading.Event()
        self.proceed.set()

    def configure(self, *args: Any) -> None:
        self.connections = [self.peer.connect()]
        self.proceed.wait(10)
        self.connections.append(self.peer.connect())

    def abort(self) -> None:
        self.aborts += 1


class ProcessGroupGloo(ProcessGroupOther):
    """Recognized as gloo by its name. The real `abort` would block."""


class Manager:
    """The parts of torchft's Manager that the patch uses."""

    def __init__(
        self,
        pg: Any,
        timeout: timedelta = timedelta(seconds=60),
        quorum_timeout: timedelta = timedelta(seconds=60),
        connect_timeout: timedelta = timedelta(seconds=60),
        min_replica_size: int = 1,
    ) -> None:
        self._pg = pg
        self._timeout = timeout
        self._quorum_timeout = quorum_timeout
        self._connect_timeout = connect_timeout
        self._logger = SimpleNamespace(_replica_id="replica_0:aaaa")
        self.members: list[str] = []
        self.quorum_id = 0
        self._min_replica_size = min_replica_size
        self._store = SimpleNamespace(port=getattr(pg, "store_port", 1))
        self._client = SimpleNamespace(_quorum=self._result, other=5)

    def _result(self):
        return SimpleNamespace(replica_ids=list(self.members), quorum_id=self.quorum_id)

    def quorum(self, *members: str) -> None:
        self.members = list(members)
        self.quorum_id += 1
        self._client._quorum()
        self._pg.configure("store", "0", 0, len(members))


@pytest.fixture
def make(monkeypatch: pytest.MonkeyPatch) -> Any:
    """Creates tracked Managers. `make.reports` holds their reports."""
    monkeypatch.setattr(survivors, "_managers", weakref.WeakKeyDictionary())  # those of other tests may live on
    module = SimpleNamespace(Manager=type("Manager", (Manager,), {}))
    reports: list[tuple[str, dict[str, Any]]] = []
    defaults = {"timeout": 90, "quorum_timeout": 600, "connect_timeout": 10}
    survivors.install(module, defaults, lambda kind, **fields: reports.append((kind, fields)))

    def build(*args: Any, **kwargs: Any) -> Any:
        return module.Manager(*args, **kwargs)

    build.reports = reports  # type: ignore[attr-defined]
    build.module = module  # type: ignore[attr-defined]
    return build


@pytest.mark.parametrize(
    ("constant_batch", "minimum", "hint"), [("1", 1, "--varying-batch"), ("", 3, "min_replica_size=2"), ("", 2, "")]
)
def test_a_shared_run_refuses_a_manager_that_depends_on_the_queue(
    make, peer, monkeypatch, constant_batch, minimum, hint
) -> None:
    hints = []
    monkeypatch.setattr(refusal, "refuse", lambda cause, hint: hints.append(hint))
    monkeypatch.setattr(RankInfo, "from_environ", lambda: SimpleNamespace(replicas=8, min_replicas=1))
    monkeypatch.setenv(env.JOBS, "4")
    monkeypatch.setenv(env.CONSTANT_BATCH, constant_batch)
    make(ProcessGroupGloo(peer), min_replica_size=minimum)
    assert [hint in each for each in hints] == ([True] if hint else [])


def test_slow_quorum_is_reported_once(make, peer, monkeypatch) -> None:
    monkeypatch.setattr(survivors, "SLOW_QUORUM", 0.01)
    reports = lambda: sum(kind == "waits" for kind, _ in make.reports)  # noqa: E731
    manager = make(ProcessGroupGloo(peer))
    come = threading.Event()
    manager._client.inner._quorum = lambda: (come.wait(10), manager._result())[1]
    for count in (1, 2):
        asks = threading.Thread(target=manager._client._quorum)
        asks.start()
        while reports() < count:
            come.wait(0.001)
        come.set()
        asks.join()
        come.clear()
    assert reports() == 2


def alive(connection: socket.socket) -> bool:
    connection.setblocking(False)
    try:
        return connection.recv(1) != b""
    except BlockingIOError:
        return True


def test_an_abandoned_setup_leaves_the_next_groups_connections_open(peer) -> None:
    group = ProcessGroupGloo(peer)
    group.proceed.clear()
    watched = survivors.WatchedManager(group)
    with ThreadPoolExecutor() as pool:
        pool.submit(watched.configure, group.configure)
        wait_until(lambda: group.connections)
        watched.abandon()
        later = peer.connect()
        group.proceed.set()
    assert alive(later)


def test_only_the_groups_connections_are_closed(make, peer) -> None:
    before = peer.connect()
    manager = make(ProcessGroupGloo(peer))
    manager.quorum("replica_0:aaaa", "replica_1:bbbb")
    after = peer.connect()
    assert survivors.abort_member("replica_1:bbbb") == 1
    assert [alive(c) for c in manager._pg.connections] == [False, False]
    assert alive(before) and alive(after)
    assert peer.server.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN), "what listens goes on listening"
    assert manager._pg.aborts == 0, "abort waits for what hangs"


@pytest.mark.parametrize("gone", ["replica_1:cccc", "replica_1", "replica_2:bbbb", ""])
def test_group_without_the_member_is_untouched(make, peer, gone) -> None:
    """Another attempt of the same replica is another member."""
    manager = make(ProcessGroupGloo(peer))
    manager.quorum("replica_0:aaaa", "replica_1:bbbb")
    assert survivors.abort_member(gone) == 0
    assert all(alive(c) for c in manager._pg.connections)


def test_abort_after_the_next_quorum_is_ignored(make, peer) -> None:
    manager = make(ProcessGroupGloo(peer))
    manager.quorum("replica_0:aaaa", "replica_1:bbbb")
    manager.quorum("replica_0:aaaa", "replica_1:cccc")
    assert survivors.abort_member("replica_1:bbbb") == 0
    assert all(alive(c) for c in manager._pg.connections)


def test_abort_for_one_quorum_spares_the_member_in_the_next(make, peer) -> None:
    manager = make(ProcessGroupGloo(peer))
    manager.quorum("replica_0:aaaa", "replica_1:bbbb")
    manager.quorum("replica_0:aaaa", "replica_1:bbbb")
    assert survivors.abort_member("replica_1:bbbb", quorum_id=1) == 0
    assert "replica_1:bbbb" not in survivors.lost
    assert survivors.abort_member("replica_1:bbbb", quorum_id=2) == 1
    assert "replica_1:bbbb" in survivors.lost


def test_abort_keeps_the_store_open_for_other_ranks(make, peer) -> None:
    """A rank that loses the store while it connects leaves its peer in a wait that gloo cannot interrupt."""
    group = ProcessGroupGloo(peer)
    group.store_port = peer.server.getsockname()[1]
    group.configure = lambda *args: peer.ends.append(peer.server.accept()[0])
    manager = make(group)
    with socket.create_connection(peer.server.getsockname()) as other_rank:
        manager.quorum("replica_0:aaaa", "replica_1:bbbb")
        assert survivors.abort_member("replica_1:bbbb") == 1
        assert alive(other_rank)


def test_early_and_repeated_aborts_are_ignored(make, peer) -> None:
    manager = make(ProcessGroupGloo(peer))
    assert survivors.abort_member("replica_1:bbbb") == 0
    manager.quorum("replica_0:aaaa", "replica_1:bbbb")
    assert survivors.abort_member("replica_1:bbbb") == 1
    assert survivors.abort_member("replica_1:bbbb") == 0


def test_abort_during_configure(make, peer) -> None:
    manager = make(ProcessGroupGloo(peer))
    manager._pg.proceed.clear()
    configuring = threading.Thread(target=manager.quorum, args=("replica_0:aaaa", "replica_1:bbbb"))
    configuring.start()
    wait_until(lambda: manager._pg.connections, 5)
    leaving = threading.Thread(target=survivors.abort_member, args=("replica_1:bbbb",))
    leaving.start()
    wait_until(lambda: not alive(manager._pg.connections[0]), 5)
    manager._pg.proceed.set()
    configuring.join(5)
    leaving.join(5)
    assert not leaving.is_alive()
    manager.quorum("replica_0:aaaa")
    assert all(alive(c) for c in manager._pg.connections), "the next group is not hit"


def test_other_backends_use_their_own_abort(make, peer) -> None:
    manager = make(ProcessGroupOther(peer))
    manager.quorum("replica_0:aaaa", "replica_1:bbbb")
    assert survivors.abort_member("replica_1:bbbb") == 1
    assert manager._pg.aborts == 1
    assert all(alive(c) for c in manager._pg.connections)
    assert survivors.is_gloo(SimpleNamespace(_pg=ProcessGroupGloo(peer)))
    assert not survivors.is_gloo(SimpleNamespace(_pg=None))


def test_reductions_are_aborted_per_group(make, peer) -> None:
    manager = make(ProcessGroupGloo(peer))
    reports = []
    watched = survivors.watched(manager)
    watched.reductions = SimpleNamespace(begin=lambda: reports.append("begin"), abort=lambda: reports.append("abort"))
    for _ in range(2):
        manager.quorum("replica_0:aaaa", "replica_1:bbbb")
        survivors.abort_member("replica_1:bbbb")
    assert reports == ["begin", "abort"] * 2


def test_member_id_and_timeouts_are_reported(make, peer, monkeypatch) -> None:
    monkeypatch.setattr(survivors, "imported_versions", lambda: {"torch": "2.13.0"})
    manager = make(ProcessGroupGloo(peer))
    assert manager._client.other == 5
    assert make.reports == [
        ("member", {"id": "replica_0:aaaa", "timeouts": {
            "timeout": 90.0, "quorum_timeout": 600.0, "connect_timeout": 10.0, "process_group": 7.0,
        }, "min_replica_size": 1, "versions": {"torch": "2.13.0"}, "uses_gloo": True}),
    ]  # fmt: skip


def test_explicit_timeouts_override_defaults(make, peer, monkeypatch) -> None:
    monkeypatch.setenv("TORCHFT_QUORUM_TIMEOUT_SEC", "33")  # torchft reads it itself
    manager = make(ProcessGroupGloo(peer), timedelta(seconds=5), connect_timeout=timedelta(seconds=6))
    assert manager._timeout == timedelta(seconds=5)
    assert manager._connect_timeout == timedelta(seconds=6)
    assert manager._quorum_timeout == timedelta(seconds=60)


@pytest.mark.parametrize(("own", "effective"), [(20, 27.5), (60, 60)])
def test_quorum_request_outlasts_the_wait_for_a_late_peer(peer, monkeypatch, own, effective):
    monkeypatch.setattr(survivors, "_managers", weakref.WeakKeyDictionary())
    result = mock.Mock(return_value=SimpleNamespace(replica_ids=[], quorum_id=1))
    module = SimpleNamespace(Manager=type("Manager", (Manager,), {"_result": result}))
    survivors.install(module, rank_timeouts(Policy()), mock.Mock())
    module.Manager(ProcessGroupGloo(peer))._client._quorum(timeout=timedelta(seconds=own))
    result.assert_called_once_with(timeout=timedelta(seconds=effective))


def test_unsupported_manager_warns_once_and_works(make, monkeypatch, capsys) -> None:
    monkeypatch.setattr(notices, "_warnings", {})
    for _ in range(2):
        assert make(None)._timeout == timedelta(seconds=90)
    assert make.reports == []
    assert capsys.readouterr().err.count("has no attribute 'reconfigure'") == 1


def test_install_is_idempotent(make, peer) -> None:
    first = make.module.Manager.__init__
    survivors.install(make.module, {}, lambda kind, **fields: None)
    assert make.module.Manager.__init__ is first


def test_only_tcp_connections_are_shut(peer) -> None:
    ours, theirs = socket.socketpair()
    connection = peer.connect()
    inodes = {os.readlink(f"/proc/self/fd/{s.fileno()}") for s in (ours, connection, peer.server)}
    assert shut_down(inodes) == 1
    assert alive(ours) and not alive(connection)
    ours.close()
    theirs.close()


class Stores:
    """A fake torchft.process_group whose store client connects on try number `works`."""

    def __init__(self, works: int = 1) -> None:
        self.works = works
        self.tries = []
        self.timeout = None

    def create_store_client(self, store_addr: str, timeout: timedelta) -> Any:
        self.tries.append(timeout)
        if len(self.tries) < self.works:
            raise RuntimeError("timed out")
        return self

    def set_timeout(self, timeout: timedelta) -> None:
        self.timeout = timeout


@pytest.fixture
def dead() -> Iterator[str]:
    """The address of a store that has gone. Its port is bound, so that nobody else comes to listen on it."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}/a/prefix"


@pytest.mark.parametrize("when", ["before", "meanwhile"])
def test_abort_stops_waiting_for_a_dead_store(dead, peer, when) -> None:
    stores = Stores()
    group_setup.patch_store(stores)
    watched = survivors.WatchedManager(ProcessGroupGloo(peer))
    watched.on_quorum(["replica_0:aaaa", "replica_1:bbbb"])
    gone = "replica_1:bbbb"
    begun = threading.Event()

    def create() -> None:
        begun.set()
        stores.create_store_client(dead, timeout=timedelta(seconds=60))

    if when == "before":
        assert watched.abort_member(gone)
    with ThreadPoolExecutor() as pool:
        made = pool.submit(watched.configure, create)
        assert begun.wait(5)
        if when == "meanwhile":
            assert watched.abort_member(gone)
        with pytest.raises(ConnectionAbortedError, match="was lost"):
            made.result(10)
    assert not stores.tries


def test_the_next_quorum_may_make_a_group_again(peer) -> None:
    stores = Stores()
    group_setup.patch_store(stores)
    watched = survivors.WatchedManager(ProcessGroupGloo(peer))
    watched.on_quorum(["replica_0:aaaa", "replica_1:bbbb"])
    watched.abort_member("replica_1:bbbb")
    watched.on_quorum(["replica_0:aaaa", "replica_1:cccc"])
    address = "{}:{}/a/prefix".format(*peer.server.getsockname())
    assert watched.configure(stores.create_store_client, address, timedelta(seconds=9)) is stores


def test_dead_store_times_out(dead) -> None:
    stores = Stores()
    group_setup.patch_store(stores)
    with pytest.raises(ConnectionRefusedError):
        stores.create_store_client(dead, timeout=timedelta(seconds=0.2))


def test_store_client_retries_then_gets_the_full_timeout(peer) -> None:
    stores = Stores(works=3)
    group_setup.patch_store(stores)
    address = "{}:{}/a/prefix".format(*peer.server.getsockname())
    assert stores.create_store_client(address, timeout=timedelta(seconds=60)) is stores
    assert stores.tries == [timedelta(seconds=group_setup.STORE_CONNECT_TIMEOUT)] * 3
    assert stores.timeout == timedelta(seconds=60)


def test_last_store_error_is_raised(peer) -> None:
    stores = Stores(works=10**9)
    group_setup.patch_store(stores)
    address = "{}:{}/a/prefix".format(*peer.server.getsockname())
    with pytest.raises(RuntimeError, match="timed out"):
        stores.create_store_client(address, timeout=timedelta(0))


def test_member_is_lost_until_it_rejoins() -> None:
    before = time.monotonic()
    survivors.abort_member("replica_9:lost")
    assert before <= survivors.lost["replica_9:lost"] <= time.monotonic()
    survivors.WatchedManager(None).on_quorum(["replica_8:other"])
    assert "replica_9:lost" in survivors.lost
    survivors.WatchedManager(None).on_quorum(["replica_9:lost"])
    assert "replica_9:lost" not in survivors.lost
