"""The keeper as a real process: storage, ownership, invalid requests and shutdown."""

from __future__ import annotations

import contextlib
import mmap
import os
import signal
import socket
import stat
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slurm_ft.keeper import store as storage
from slurm_ft.keeper.address import check_private_directory, make_private_directory, socket_path
from slurm_ft.keeper.client import KeeperClient, KeeperEntry
from slurm_ft.keeper.protocol import PACKET_BYTES, TRAINING, KeeperRefused, Room, close_all, receive
from slurm_ft.keeper.server import handle_request, sigterm_handler
from slurm_ft.keeper.store import MemoryStore
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.processes import die_with_parent
from tests.support.waiting import wait_until

MIB = 1 << 20


class Keeper:
    """A keeper process for a run folder and a node name."""

    def __init__(self, run: Path, host: str, *options: str) -> None:
        self.run = run
        self.path = socket_path(run, host)
        argv = [sys.executable, "-m", "slurm_ft.keeper.server", f"--run-dir={run}", f"--host={host}", *options]
        self.process = subprocess.Popen(
            argv, stderr=subprocess.PIPE, text=True, preexec_fn=die_with_parent(os.getpid())
        )

    def end(self) -> str:
        if self.process.poll() is None:
            self.process.terminate()
        return self.process.communicate(timeout=10)[1]


@contextlib.contextmanager
def running_keeper(*options: str) -> Iterator[Keeper]:
    with tempfile.TemporaryDirectory() as folder:
        keeper = Keeper(Path(folder), "host1", *options)
        try:
            yield keeper
        finally:
            keeper.end()


@pytest.fixture(scope="module")
def keeper() -> Iterator[Keeper]:
    with running_keeper(f"--limit={64 * MIB}") as keeper:
        yield keeper


@pytest.fixture
def client(keeper: Keeper) -> Iterator[KeeperClient]:
    with KeeperClient.connect(keeper.path, 30.0) as client:
        yield client


def contents(entry: KeeperEntry | None) -> bytes:
    assert entry is not None
    with mmap.mmap(entry.descriptors[0], 0) as memory:
        data = memory[:5]
    close_all(entry.descriptors)
    return data


def in_another_process(path: Path, code: str) -> subprocess.Popen[str]:
    """Runs `code` in a new process, in which `k` is a connected KeeperClient."""
    program = f"from slurm_ft.keeper.client import KeeperClient\nk = KeeperClient.connect({str(path)!r})\n{code}"
    return subprocess.Popen(
        [sys.executable, "-c", program],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        preexec_fn=die_with_parent(os.getpid()),
    )


def test_memory_survives_its_killed_writer(keeper: Keeper, client: KeeperClient) -> None:
    code = "import mmap\nfd = k.allocate(4096)\nmmap.mmap(fd, 4096)[:5] = b'state'\nk.put('live', {'step': 7}, [fd])\n"
    writer = in_another_process(keeper.path, code + "print('put', flush=True)\ninput()")
    assert writer.stdout is not None and writer.stdout.readline() == "put\n"
    with pytest.raises(KeeperRefused, match=f"process {writer.pid} owns live and is still running after 0 s"):
        client.get("live", claim=True)
    refused = client.allocate(1)
    with pytest.raises(KeeperRefused, match="owns live and is still running"):
        client.put("live", {}, [refused])
    os.close(refused)
    with pytest.raises(KeeperRefused, match="owns live and is still running"):
        client.drop("live")
    os.kill(writer.pid, signal.SIGKILL)
    entry = client.get("live", claim=True, wait=10)
    assert entry is not None and (entry.meta, entry.owner) == ({"step": 7}, writer.pid)
    assert contents(entry) == b"state"
    writer.communicate()
    client.drop("live")
    assert client.get("live") is None


def test_claim_waits_for_the_owner_to_exit(keeper: Keeper, client: KeeperClient) -> None:
    owner = in_another_process(keeper.path, "k.put('mine', {}, [k.allocate(1)])\nprint('put', flush=True)\ninput()")
    assert owner.stdout is not None and owner.stdin is not None and owner.stdout.readline() == "put\n"
    with pytest.raises(KeeperRefused):
        client.get("mine", True, 0)
    claimant = in_another_process(keeper.path, "print('asks', flush=True)\nprint(k.get('mine', True, 10).owner)")
    assert claimant.stdout is not None and claimant.stdout.readline() == "asks\n"
    assert client.names()["mine"] == {"bytes": 1, "owner": owner.pid, "owned": True}
    owner.communicate("\n", timeout=10)
    assert claimant.communicate(timeout=10)[0] == f"{owner.pid}\n"
    client.drop("mine")


def test_put_replaces_and_frees_the_previous_entry(client: KeeperClient) -> None:
    for _ in range(3):  # 48 MiB each under a limit of 64
        descriptor = client.allocate(16 * MIB)
        client.put("big", {}, [descriptor, descriptor, descriptor])
        os.close(descriptor)
    assert client.names()["big"]["bytes"] == 48 * MIB
    with pytest.raises(KeeperRefused, match="limit"):
        client.allocate(17 * MIB)
    client.drop("big")
    os.close(client.allocate(17 * MIB))


def test_snapshots_get_half_of_the_memory_that_is_free_without_them(monkeypatch: pytest.MonkeyPatch) -> None:
    store = MemoryStore(MIB)
    monkeypatch.setattr(storage, "available_memory", lambda: 1200 - sum(each.bytes for each in store._entries.values()))
    store.put("live", {}, [store.allocate(200)], os.getpid())
    store.put("first", {TRAINING: "a"}, [store.allocate(300, is_snapshot=True)], os.getpid())
    with pytest.raises(KeeperRefused, match="over half of the free memory"):
        store.allocate(201, is_snapshot=True)
    store.put("second", {TRAINING: "b"}, [store.allocate(200, is_snapshot=True)], os.getpid())
    os.close(store.allocate(500))
    reply, _, _ = handle_request(store, {"v": 1, "op": "room", "training": "a"}, [], os.getpid())
    assert Room(*reply["room"])[2:] == (500, 300, 1)


def test_allocated_memory_is_populated_and_sealed(client: KeeperClient) -> None:
    descriptor = client.allocate(2 * MIB)
    try:
        assert os.fstat(descriptor).st_blocks * 512 == 2 * MIB
        with pytest.raises(PermissionError):
            os.ftruncate(descriptor, MIB)
    finally:
        os.close(descriptor)


def test_threads_that_share_a_client_get_their_own_replies(client: KeeperClient) -> None:
    """A snapshot's thread asks for its copy while the training thread allocates live state."""

    def allocated_size(size: int) -> int:
        with open(client.allocate(size), "rb") as memory:
            return os.fstat(memory.fileno()).st_size

    sizes = list(range(1, 201))
    with ThreadPoolExecutor(8) as pool:
        assert list(pool.map(allocated_size, sizes)) == sizes


def test_non_memory_descriptors_are_rejected(client: KeeperClient) -> None:
    with socket.socket() as some, pytest.raises(KeeperRefused, match="does not refer to memory"):
        client.put("socket", {}, [some.fileno()])
    with pytest.raises(KeeperRefused, match="no descriptor"):
        client.put("nothing", {}, [])


packets = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=20),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=4),
    max_leaves=10,
)
requests = st.dictionaries(st.sampled_from(["v", "op", "name", "meta", "bytes", "claim", "wait"]), packets) | st.builds(
    lambda rest, op: {**rest, "v": 1, "op": op},
    st.dictionaries(st.sampled_from(["name", "meta", "claim", "wait", "training", "reserve"]), packets),
    st.sampled_from(["get", "put", "drop", "list", "allocate", "room", "copy"]),
)


@given(requests)
def test_any_request_succeeds_or_is_rejected_with_a_reason(packet: dict[str, object]) -> None:
    store = MemoryStore(1 << 20)
    try:
        reply, _, _ = handle_request(store, packet, [], os.getpid())
    except KeeperRefused as error:
        assert str(error)
    else:
        assert reply["ok"] is True


def test_malformed_packets_leave_the_connection_usable(keeper: Keeper) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as raw:
        raw.connect(str(keeper.path))
        for malformed in (b"{", b"[1]", b"\xff\xfe", b"x" * (PACKET_BYTES + 100), b"[" * 50_000):
            raw.send(malformed)
            reply = receive(raw)
            assert reply is not None and reply[0]["ok"] is False and "malformed request" in reply[0]["why"]
        raw.send(b'{"v":1,"op":"list"}')
        reply = receive(raw)
        assert reply is not None and reply[0]["ok"] is True


def test_descriptors_of_refused_requests_are_closed(keeper: Keeper, client: KeeperClient) -> None:
    def count() -> int:
        return len(os.listdir(f"/proc/{keeper.process.pid}/fd"))

    client.names()  # a reply proves that the keeper has accepted this connection
    before = count()
    descriptor = client.allocate(1)
    for _ in range(20):
        with pytest.raises(KeeperRefused):
            client.put("a name", {}, [descriptor] * 5)
    os.close(descriptor)
    wait_until(lambda: count() <= before)


def test_socket_is_private(keeper: Keeper) -> None:
    assert stat.S_IMODE(os.stat(keeper.path).st_mode) == 0o600
    assert stat.S_IMODE(os.stat(keeper.path.parent).st_mode) == 0o700
    assert len(str(socket_path("/" + "a" * 4000, "h" * 300, uid=2**32 - 2))) < 108


def test_shared_or_symlinked_directory_is_rejected(tmp_path: Path) -> None:
    make_private_directory(tmp_path / "user" / "run")
    check_private_directory(tmp_path / "user" / "run")
    (tmp_path / "user" / "run").chmod(0o755)
    (tmp_path / "link").symlink_to(tmp_path / "user")
    for folder in (tmp_path / "user" / "run", tmp_path / "link"):
        with pytest.raises(PermissionError, match="not a private directory"):
            check_private_directory(folder)
        with pytest.raises(PermissionError):
            make_private_directory(folder / "below" if folder.is_symlink() else folder)


def test_second_keeper_on_a_node_exits() -> None:
    with running_keeper() as first:
        KeeperClient.connect(first.path, 30.0).close()
        second = Keeper(first.run, "host1")
        assert "keeper on host1: another keeper is already running" in second.process.communicate(timeout=10)[1]
        assert second.process.returncode == 0
        KeeperClient.connect(first.path, 30.0).close()
        stderr = first.end()
        assert "keeper on host1: exiting because it received a stop signal" in stderr and first.process.returncode == 0
        assert not first.path.parent.exists()


def test_orphaned_keeper_exits_after_the_last_client() -> None:
    with running_keeper("--orphan-timeout=0.2") as keeper:
        connected = KeeperClient.connect(keeper.path, 30.0)
        with pytest.raises(subprocess.TimeoutExpired):
            keeper.process.wait(1.5)
        connected.close()
        _, stderr = keeper.process.communicate(timeout=10)
        assert "no controller for 0.2 s" in stderr


def test_second_sigterm_may_interrupt_the_handler_of_the_first(tmp_path, monkeypatch):
    handler = sigterm_handler(RunPaths(tmp_path))
    started = []

    def start(thread):
        started.append(thread)
        if len(started) == 1:
            handler()

    monkeypatch.setattr(threading.Thread, "start", start)
    handler()
    assert len(started) == 1
