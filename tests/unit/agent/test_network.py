"""The way of a host's ranks to the Lighthouse."""

from __future__ import annotations

import asyncio
import gc
import os
import socket
from pathlib import Path

import pytest

from slurm_ft.agent.lighthouse_proxy import LighthouseProxy
from tests.waiting import run, until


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
    """The answers, each asked for when the last one has come; an empty one when the connection is closed."""
    host, port = address.removeprefix("http://").split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    answers = []
    for line in lines:
        writer.write(f"{line}\n".encode())
        answers.append((await reader.readline()).decode().strip())
    writer.close()
    await writer.wait_closed()
    return answers


def test_the_forwarder_leads_to_the_lighthouse_of_the_day_and_its_own_address_stays(tmp_path: Path) -> None:
    async def story() -> None:
        file = tmp_path / "lighthouse"
        first, second = await Lighthouse("first").start(), await Lighthouse("second").start()
        file.write_text(first.address)
        forwarder = LighthouseProxy(file)
        address = await forwarder.start()
        assert address.startswith("http://127.0.0.1:")
        assert await ask(address, "a", "b") == ["first a", "first b"]
        await first.close()
        assert await ask(address, "c") == [""]  # it is closed at once, so that the rank dials again
        file.write_text(second.address)
        assert await ask(address, "d") == ["second d"]
        await forwarder.close()
        await second.close()

    run(story())


def test_who_asks_while_a_lighthouse_is_started_again_is_kept_waiting_for_it(tmp_path: Path) -> None:
    async def story() -> None:
        file = tmp_path / "lighthouse"
        file.write_text("")
        forwarder = LighthouseProxy(file)
        asked = asyncio.ensure_future(ask(await forwarder.start(), "a"))
        assert await forwarder.reaches(), "one that is being started again is not out of reach"
        await asyncio.sleep(0)
        assert not asked.done()
        lighthouse = await Lighthouse("it").start()
        file.write_text(lighthouse.address)
        assert await asked == ["it a"]
        await forwarder.close()
        await lighthouse.close()

    run(story())


def test_a_fenced_host_carries_nothing_old_or_new_until_it_is_opened(tmp_path: Path) -> None:
    """A host that was cut off must not bring its ranks back to the Lighthouse with the network."""

    async def story() -> None:
        lighthouse = await Lighthouse("it").start()
        (tmp_path / "lighthouse").write_text(lighthouse.address)
        forwarder = LighthouseProxy(tmp_path / "lighthouse")
        address = await forwarder.start()
        host, port = address.removeprefix("http://").split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(b"a\n")
        assert await reader.readline() == b"it a\n"
        forwarder.fence()
        assert await reader.read() == b"", "what was open is closed"
        await until(lambda: lighthouse.open == 0)
        new, end = await asyncio.open_connection(host, int(port))
        assert await new.read() == b"", "what is new is closed at once"
        end.close()
        assert lighthouse.open == 0
        forwarder.fenced = False
        assert await ask(address, "c") == ["it c"]
        writer.close()
        await forwarder.close()
        await lighthouse.close()

    run(story())


def test_a_lighthouse_that_is_down_is_within_reach_and_one_behind_a_cut_is_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story() -> None:
        lighthouse = await Lighthouse("it").start()
        file = tmp_path / "lighthouse"
        file.write_text(lighthouse.address)
        forwarder = LighthouseProxy(file)
        assert await forwarder.reaches()
        await lighthouse.close()
        assert await forwarder.reaches()

        async def nowhere(*_: object) -> None:
            await asyncio.sleep(60)

        monkeypatch.setattr("slurm_ft.agent.lighthouse_proxy.CONNECT_TIMEOUT", 0.01)
        monkeypatch.setattr("asyncio.open_connection", nowhere)
        assert not await forwarder.reaches()

    run(story())


def test_many_ranks_at_once_and_nothing_stays_open_when_they_have_gone(tmp_path: Path) -> None:
    async def story() -> None:
        lighthouse = await Lighthouse("it").start()
        (tmp_path / "lighthouse").write_text(lighthouse.address)
        forwarder = LighthouseProxy(tmp_path / "lighthouse")
        address = await forwarder.start()
        before = len(os.listdir("/proc/self/fd"))
        answers = await asyncio.gather(*(ask(address, str(number)) for number in range(50)))
        assert answers == [[f"it {number}"] for number in range(50)]
        await until(lambda: lighthouse.open == 0)
        gc.disable()  # nor may it take the garbage collector to close them
        try:
            await until(lambda: len(os.listdir("/proc/self/fd")) <= before)
        finally:
            gc.enable()
        await forwarder.close()
        await lighthouse.close()

    run(story())


def test_a_rank_that_is_killed_leaves_no_connection_to_the_lighthouse(tmp_path: Path) -> None:
    async def story() -> None:
        lighthouse = await Lighthouse("it").start()
        (tmp_path / "lighthouse").write_text(lighthouse.address)
        forwarder = LighthouseProxy(tmp_path / "lighthouse")
        host, port = (await forwarder.start()).removeprefix("http://").split(":")
        with socket.create_connection((host, int(port))) as rank:
            await until(lambda: lighthouse.open == 1)
            rank.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")  # RST, as after SIGKILL
        await until(lambda: lighthouse.open == 0)
        await forwarder.close()
        await lighthouse.close()

    run(story())


def test_a_run_without_a_lighthouse_gives_its_ranks_no_address(tmp_path: Path) -> None:
    async def story() -> None:
        forwarder = LighthouseProxy(tmp_path / "none")
        assert await forwarder.start() == ""
        await forwarder.close()

    run(story())
