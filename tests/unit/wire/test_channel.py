"""The control channel, with real sockets on the loopback interface."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import stat
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import pytest
import zmq
import zmq.auth

from slurm_ft.errors import LaunchError, RunFolderError
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.wire import channel
from slurm_ft.wire.channel import MAX_MESSAGE_BYTES, ChannelClient, Server, make_keys
from tests.support.waiting import until

HOST = "127.0.0.1"


@pytest.fixture
def paths(tmp_path: Path) -> RunPaths:
    run_paths = RunPaths(tmp_path / "my run (v2)")
    run_paths.create()
    make_keys(run_paths)
    return run_paths


def run(scenario: Callable[[], Awaitable[None]]) -> None:
    async def within() -> None:
        async with asyncio.timeout(20):
            await scenario()

    asyncio.run(within())


@asynccontextmanager
async def serving(paths: RunPaths, host: str = HOST) -> AsyncIterator[tuple[Server, list[tuple[bytes, dict]]]]:
    """Yields a server and the list of messages that it receives."""
    server = Server(paths, host)
    inbox = []

    async def listen() -> None:
        async for item in server.messages():
            inbox.append(item)

    task = asyncio.ensure_future(listen())
    try:
        yield server, inbox
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        server.close()
        for _ in range(5):  # pyzmq's authenticator closes its descriptors a few loop iterations later
            await asyncio.sleep(0)


@asynccontextmanager
async def connecting(paths: RunPaths, name: bytes = b"0.0") -> AsyncIterator[tuple[ChannelClient, list[dict | None]]]:
    """Yields a client and the list of messages that it receives."""
    client = ChannelClient(paths, name)
    inbox = []

    async def listen() -> None:
        while True:
            inbox.append(await client.receive())

    task = asyncio.ensure_future(listen())
    try:
        yield client, inbox
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        client.close()


def types(inbox: list[tuple[bytes, dict]]) -> list[str]:
    return [message["type"] for _, message in inbox]


def test_messages_go_both_ways_in_order(paths: RunPaths) -> None:
    async def scenario() -> None:
        async with serving(paths) as (server, inbox), connecting(paths) as (client, answers):
            for number in range(100):
                client.send({"type": "report", "number": number, "text": "what\n\0 ü"})
            await until(lambda: len(inbox) == 100)
            assert [message["number"] for _, message in inbox] == list(range(100))
            assert inbox[0] == (b"0.0", {"v": 1, "type": "report", "number": 0, "text": "what\n\0 ü"})
            server.send(b"0.0", {"type": "start"})
            await until(lambda: answers == [{"v": 1, "type": "start"}])

    run(scenario)


def test_messages_are_batched_and_flushed_on_close(paths: RunPaths) -> None:
    async def scenario() -> None:
        async with serving(paths) as (server, inbox):
            async with connecting(paths) as (client, _):
                received = server._socket.recv_multipart
                packets = list[int]()
                server._socket.recv_multipart = lambda *given, **more: (  # type: ignore[method-assign]
                    parts := received(*given, **more),
                    packets.append(len(parts)),
                )[0]
                for kind in ("progress", "commits", "alive"):
                    client.send({"type": kind})
                await until(lambda: len(inbox) == 3)
                client.send({"type": "leaving"})
            await until(lambda: len(inbox) >= 4)
            assert types(inbox)[:4] == ["progress", "commits", "alive", "leaving"]
            assert packets == [3, 1]

    run(scenario)


def test_messages_are_routed_by_peer_and_dropped_for_unknown_peers(paths: RunPaths) -> None:
    async def scenario() -> None:
        async with serving(paths) as (server, inbox):
            async with connecting(paths, b"a") as (a, to_a), connecting(paths, b"b") as (b, to_b):
                a.send({"type": "hello"})
                b.send({"type": "hello"})
                await until(lambda: len(inbox) == 2)
                server.send(b"nobody", {"type": "lost"})
                server.send(b"a", {"type": "for a"})
                server.send(b"b", {"type": "for b"})
                await until(lambda: to_a and to_b)
                assert [message and message["type"] for message in (*to_a, *to_b)] == ["for a", "for b"]

    run(scenario)


def test_client_connects_over_ipv6(paths):
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("no IPv6 loopback address")

    async def scenario():
        async with serving(paths, "::1") as (_, inbox), connecting(paths) as (client, _):
            client.send({"type": "hello"})
            await until(lambda: types(inbox) == ["hello"])

    run(scenario)


def test_client_notices_a_new_server(paths: RunPaths) -> None:
    async def scenario() -> None:
        async with serving(paths):
            client = ChannelClient(paths, b"0.0")
            await client.wait_connected()
        again = asyncio.ensure_future(client.wait_connected())
        async with serving(paths) as (_, inbox):
            await again
            client.send({"type": "alive"})
            await until(lambda: types(inbox) == ["alive"])
            client.close()

    run(scenario)


def test_disconnect_names_the_peer(paths: RunPaths) -> None:
    async def scenario() -> None:
        async with serving(paths) as (_, inbox), connecting(paths, b"stays") as (stays, _):
            for name in (b"first", b"second"):
                async with connecting(paths, name) as (client, _):
                    client.send({"type": "hello"})
                    await until(lambda n=name: (n, "hello") in [(peer, m["type"]) for peer, m in inbox])
                await until(lambda n=name: inbox[-1] == (n, {"type": "disconnected"}))
            stays.send({"type": "alive"})
            await until(lambda: inbox[-1][0] == b"stays")

    run(scenario)


@contextmanager
def stranger(paths: RunPaths, endpoint: str, kind: str) -> Iterator[zmq.Socket[bytes]]:
    """Connects without the agents' key, and yields a monitor for handshake failures."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
        dealer.setsockopt(zmq.LINGER, 0)
        if kind != "no key at all":
            dealer.curve_publickey, dealer.curve_secretkey = zmq.curve_keypair()
            dealer.curve_serverkey = zmq.auth.load_certificate(paths.secret / "controller.key")[0]
        if kind == "the agents' public key alone":
            dealer.curve_publickey = zmq.auth.load_certificate(paths.secret / "agent.key")[0]
        refused = (
            zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
            | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_DISCONNECTED
        )  # fmt: skip
        with dealer.get_monitor_socket(refused) as refusals:
            dealer.connect(endpoint)
            # A failed handshake can remove the socket's only pipe first. A blocking send would then wait forever.
            with contextlib.suppress(zmq.Again):
                dealer.send(b'{"v": 1, "type": "intruder"}', zmq.NOBLOCK)
            yield refusals
            dealer.disable_monitor()


@pytest.mark.parametrize("kind", ["no key at all", "a key of its own", "the agents' public key alone"])
def test_client_without_the_secret_key_is_refused(paths: RunPaths, kind: str) -> None:
    async def scenario() -> None:
        async with serving(paths) as (server, inbox), connecting(paths) as (client, answers):
            with stranger(paths, server.endpoint, kind) as refusals:
                await until(lambda: refusals.poll(0))
                client.send({"type": "hello"})  # real agents are still served
                await until(lambda: inbox)
                assert types(inbox) == ["hello"]
                server.send(b"0.0", {"type": "alive"})
                await until(lambda: answers)

    run(scenario)


def test_oversized_handshake_is_refused(paths: RunPaths) -> None:
    greeting = b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"CURVE".ljust(20, b"\0") + bytes(32)
    frame = b"\x06" + (MAX_MESSAGE_BYTES + 1).to_bytes(8, "big")

    def refused(endpoint: str) -> bool:
        host, port = endpoint.removeprefix("tcp://").rsplit(":", 1)
        with socket.create_connection((host, int(port)), 10) as connection:
            connection.sendall(greeting + frame)
            with contextlib.suppress(ConnectionError):
                while connection.recv(4096):  # the server's greeting, then EOF
                    pass
        return True

    async def scenario() -> None:
        async with serving(paths) as (server, _):
            assert await asyncio.to_thread(refused, server.endpoint)

    run(scenario)


async def send_until_received(client: ChannelClient, inbox: list[tuple[bytes, dict]]) -> None:
    """Sends heartbeats until one arrives. Messages sent while the server restarts can be lost."""

    def arrived() -> bool:
        client.send({"type": "alive"})
        return bool(inbox)

    await until(arrived)


def test_restarted_server_reuses_its_port(paths: RunPaths) -> None:
    async def scenario() -> None:
        async with orphaned_client(paths) as (client, answers, endpoint):
            async with serving(paths) as (server, inbox):
                assert server.endpoint == endpoint
                await send_until_received(client, inbox)
                server.send(b"0.0", {"type": "who"})
                await until(lambda: {"v": 1, "type": "who"} in answers)

    run(scenario)


@asynccontextmanager
async def orphaned_client(paths: RunPaths) -> AsyncIterator[tuple[ChannelClient, list[dict | None], str]]:
    """Yields a client whose server has closed after receiving its hello."""
    async with serving(paths) as (server, inbox):
        client_context = connecting(paths)
        client, answers = await client_context.__aenter__()
        client.send({"type": "hello"})
        await until(lambda: inbox)
    yield client, answers, server.endpoint
    await client_context.__aexit__(None, None, None)


def test_client_redials_a_server_on_a_new_port(
    paths: RunPaths,
) -> None:
    async def scenario() -> None:
        async with orphaned_client(paths) as (client, answers, endpoint):
            with socket.socket() as stranger:
                stranger.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                stranger.bind((HOST, int(endpoint.rpartition(":")[2])))
                stranger.listen()
                async with serving(paths) as (server, inbox):
                    assert server.endpoint != endpoint
                    assert paths.endpoint.read_text() == server.endpoint
                    client.dial()
                    await send_until_received(client, inbox)
                    server.send(b"0.0", {"type": "who"})
                    await until(lambda: {"v": 1, "type": "who"} in answers)

    run(scenario)


def test_redialing_the_same_endpoint_loses_nothing(paths: RunPaths) -> None:
    async def scenario() -> None:
        async with serving(paths) as (_, inbox), connecting(paths) as (client, _answers):
            for number in range(5):
                client.send({"type": str(number)})
                client.dial()
                await client._lookup
            await until(lambda: types(inbox) == list("01234"))

    run(scenario)


def test_messages_flow_while_the_endpoint_file_blocks(paths: RunPaths, monkeypatch) -> None:
    received = threading.Event()
    reads = []

    def blocked_read(paths: RunPaths) -> str:
        reads.append(received.wait(30))
        return ""

    async def scenario() -> None:
        async with serving(paths) as (_, inbox), connecting(paths) as (client, _answers):
            monkeypatch.setattr(channel, "_endpoint", blocked_read)
            client.dial()
            await send_until_received(client, inbox)
            received.set()
            await until(lambda: reads)

    run(scenario)
    assert reads == [True]


def test_receive_can_be_cancelled(paths: RunPaths) -> None:
    async def scenario() -> None:
        async with serving(paths), connecting(paths):
            pass  # `connecting` cancels its listener and waits for that

    run(scenario)


@pytest.mark.parametrize(
    "packet",
    [b"", b"no json", b"[1]", b"{}", b'{"v": 1}', b'{"v": 2, "type": "of a newer version"}', b'"text"', b"\xff\xfe"],
)
def test_malformed_messages_are_dropped(paths: RunPaths, packet: bytes) -> None:
    async def scenario() -> None:
        async with serving(paths) as (_, inbox), connecting(paths) as (client, _answers):
            assert client._socket is not None
            await client._socket.send(packet)
            await client._socket.send_multipart([b"too", b"many"])
            client.send({"type": "hello"})
            await until(lambda: inbox)
            assert types(inbox) == ["hello"]

    run(scenario)


def test_receive_fails_before_a_controller_exists(paths: RunPaths) -> None:
    async def scenario() -> None:
        client = ChannelClient(paths, b"0.0")
        client.send({"type": "dropped"})
        with pytest.raises(ConnectionError, match="no controller yet"):
            await client.receive()
        client.close()

    run(scenario)


def test_bind_error_suggests_the_address_variable(paths: RunPaths, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        with pytest.raises(LaunchError, match=r"cannot listen on 192\.0\.2\.1") as caught:
            Server(paths, "192.0.2.1")
        assert "SLURM_FT_ADDRESS" in caught.value.hint

    run(scenario)


# --- keys --------------------------------------------------------------------------------------------------------


def test_only_the_owner_can_read_the_keys_and_the_address(paths: RunPaths) -> None:
    async def scenario() -> None:
        async with serving(paths):
            pass

    run(scenario)
    for file in paths.secret.iterdir():
        assert stat.S_IMODE(file.stat().st_mode) & 0o077 == 0, file.name


def test_existing_keys_are_not_replaced(paths: RunPaths) -> None:
    before = {file.name: file.read_bytes() for file in paths.secret.iterdir()}
    make_keys(paths)
    assert {file.name: file.read_bytes() for file in paths.secret.iterdir()} == before


def test_two_runs_have_different_keys(paths: RunPaths, tmp_path: Path) -> None:
    other = RunPaths(tmp_path / "other")
    other.create()
    make_keys(other)
    assert channel.Keys.load(paths).agent != channel.Keys.load(other).agent


@pytest.mark.parametrize("damage", ["missing", "empty", "no key in it"])
def test_unreadable_keys_raise_a_clear_error(paths: RunPaths, damage: str) -> None:
    file = paths.secret / "agent.key_secret"
    file.unlink() if damage == "missing" else file.write_text("" if damage == "empty" else "x = 3\n")
    with pytest.raises(RunFolderError, match="keys cannot be read"):
        ChannelClient(paths, b"0.0")
