"""Tests the proxy between ranks and the Lighthouse."""

from __future__ import annotations

import asyncio
import gc
import os
import socket
from pathlib import Path

import pytest

from slurm_ft.agent.lighthouse_proxy import LighthouseProxy
from tests.support.waiting import run, until


class Lighthouse:
    """Answers each line with its own name."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.open = 0

    async def start(self) -> Lighthouse:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.address = f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}\n"
        return self

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.open += 1
        while line := await reader.readline():
            writer.write(f"{self.name} {line.decode()}".encode())
        writer.close()
        self.open -= 1

    async def close(self) -> None:
        self._server.close()
        await self._server.wait_closed()


async def ask(address: str, *lines: str) -> list[str]:
    """Sends each line and returns the replies. A closed connection gives an empty reply."""
    host, port = address.removeprefix("http://").split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    answers = []
    for line in lines:
        writer.write(f"{line}\n".encode())
        answers.append((await reader.readline()).decode().strip())
    writer.close()
    await writer.wait_closed()
    return answers


def test_proxy_follows_the_lighthouse_at_a_fixed_address(tmp_path: Path) -> None:
    async def scenario() -> None:
        file = tmp_path / "lighthouse"
        first = await Lighthouse("first").start()
        second = await Lighthouse("second").start()
        file.write_text(first.address)
        proxy = LighthouseProxy(file)
        address = await proxy.start()
        assert address.startswith("http://127.0.0.1:")
        assert await ask(address, "a", "b") == ["first a", "first b"]
        await first.close()
        assert await ask(address, "c") == [""]  # closed immediately, so that the rank reconnects
        file.write_text(second.address)
        assert await ask(address, "d") == ["second d"]
        await proxy.close()
        await second.close()

    run(scenario())


@pytest.mark.parametrize("is_reset", [False, True])
def test_answer_of_a_lighthouse_that_has_exited_since_is_delivered(tmp_path: Path, is_reset: bool) -> None:
    """Otherwise a planned restart would give a quorum to only some members. An unread heartbeat causes a reset."""

    async def scenario(listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        proxy = LighthouseProxy(tmp_path / "lighthouse")
        asked = asyncio.ensure_future(ask(await proxy.start(), "ab"))
        connection, _ = await loop.sock_accept(listener)
        with connection:
            await loop.sock_recv(connection, 1 if is_reset else 100)
            connection.send(b"quorum\n")
        assert await asked == ["quorum"]
        await proxy.close()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        (tmp_path / "lighthouse").write_text(f"http://127.0.0.1:{listener.getsockname()[1]}")
        run(scenario(listener))


def test_muted_proxy_holds_back_all_but_the_status_page(tmp_path: Path) -> None:
    async def scenario() -> None:
        file = tmp_path / "lighthouse"
        lighthouse = await Lighthouse("first").start()
        file.write_text(lighthouse.address)
        proxy = LighthouseProxy(file)
        address = await proxy.start()
        proxy.set_muted(True)
        request = asyncio.create_task(ask(address, "quorum"))
        for _ in range(3):
            assert await ask(address, "GET /status") == ["first GET /status"]
        assert not request.done()
        proxy.set_muted(False)
        assert await request == ["first quorum"]
        await proxy.close()
        await lighthouse.close()

    run(scenario())


@pytest.mark.parametrize("listening", [True, False])
def test_probe_can_be_cancelled_at_any_moment(tmp_path: Path, listening: bool) -> None:
    """An agent cancels its probing loop to exit, and would wait forever if the cancellation were lost."""

    async def scenario() -> None:
        proxy = LighthouseProxy(tmp_path / "lighthouse")
        for iterations in range(200):
            probe = asyncio.ensure_future(proxy.is_reachable(20.0))
            for _ in range(iterations % 40):
                await asyncio.sleep(0)
            if probe.cancel():
                with pytest.raises(asyncio.CancelledError):
                    await probe

    with socket.socket() as lighthouse:
        lighthouse.bind(("127.0.0.1", 0))
        if listening:
            lighthouse.listen(256)
        (tmp_path / "lighthouse").write_text(f"http://127.0.0.1:{lighthouse.getsockname()[1]}")
        run(scenario())


def test_connections_wait_for_a_restarting_lighthouse(tmp_path: Path) -> None:
    async def scenario() -> None:
        file = tmp_path / "lighthouse"
        file.write_text("")
        proxy = LighthouseProxy(file)
        asked = asyncio.ensure_future(ask(await proxy.start(), "a"))
        assert await proxy.is_reachable(), "a restarting Lighthouse counts as reachable"
        await asyncio.sleep(0)
        assert not asked.done()
        lighthouse = await Lighthouse("it").start()
        file.write_text(lighthouse.address)
        assert await asked == ["it a"]
        await proxy.close()
        await lighthouse.close()

    run(scenario())


def test_fencing_closes_old_and_new_connections(tmp_path: Path) -> None:
    """The ranks of a partitioned node must not rejoin when the network recovers."""

    async def scenario() -> None:
        lighthouse = await Lighthouse("it").start()
        (tmp_path / "lighthouse").write_text(lighthouse.address)
        proxy = LighthouseProxy(tmp_path / "lighthouse")
        address = await proxy.start()
        host, port = address.removeprefix("http://").split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(b"a\n")
        assert await reader.readline() == b"it a\n"
        proxy.fence()
        assert await reader.read() == b"", "what was open is closed"
        await until(lambda: lighthouse.open == 0)
        new, end = await asyncio.open_connection(host, int(port))
        assert await new.read() == b"", "what is new is closed at once"
        end.close()
        assert lighthouse.open == 0
        proxy.fenced = False
        assert await ask(address, "c") == ["it c"]
        writer.close()
        await proxy.close()
        await lighthouse.close()

    run(scenario())


def test_refused_connection_is_reachable_but_timeout_is_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        lighthouse = await Lighthouse("it").start()
        file = tmp_path / "lighthouse"
        file.write_text(lighthouse.address)
        proxy = LighthouseProxy(file)
        assert await proxy.is_reachable()
        await lighthouse.close()
        assert await proxy.is_reachable()

        async def nowhere(*_: object) -> None:
            await asyncio.sleep(60)

        monkeypatch.setattr("asyncio.open_connection", nowhere)
        assert not await proxy.is_reachable(0.01)

    run(scenario())


def test_concurrent_connections_leak_no_descriptors(tmp_path: Path) -> None:
    async def scenario() -> None:
        lighthouse = await Lighthouse("it").start()
        (tmp_path / "lighthouse").write_text(lighthouse.address)
        proxy = LighthouseProxy(tmp_path / "lighthouse")
        address = await proxy.start()
        before = len(os.listdir("/proc/self/fd"))
        answers = await asyncio.gather(*(ask(address, str(number)) for number in range(50)))
        assert answers == [[f"it {number}"] for number in range(50)]
        await until(lambda: lighthouse.open == 0)
        gc.disable()  # sockets must close without the garbage collector
        try:
            await until(lambda: len(os.listdir("/proc/self/fd")) <= before)
        finally:
            gc.enable()
        await proxy.close()
        await lighthouse.close()

    run(scenario())


def test_killed_rank_leaves_no_upstream_connection(tmp_path: Path) -> None:
    async def scenario() -> None:
        lighthouse = await Lighthouse("it").start()
        (tmp_path / "lighthouse").write_text(lighthouse.address)
        proxy = LighthouseProxy(tmp_path / "lighthouse")
        host, port = (await proxy.start()).removeprefix("http://").split(":")
        with socket.create_connection((host, int(port))) as rank:
            await until(lambda: lighthouse.open == 1)
            rank.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")  # RST, as after SIGKILL
        await until(lambda: lighthouse.open == 0)
        await proxy.close()
        await lighthouse.close()

    run(scenario())


def test_address_is_empty_without_a_lighthouse(tmp_path: Path) -> None:
    async def scenario() -> None:
        proxy = LighthouseProxy(tmp_path / "none")
        assert await proxy.start() is None
        await proxy.close()

    run(scenario())
