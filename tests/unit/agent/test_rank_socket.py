"""Tests the socket between an agent and its ranks."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from slurm_ft.agent.rank_socket import RankSocket
from slurm_ft.train.runtime import progress
from tests.support.waiting import run, until

Packets = list[tuple[int, dict[str, Any]]]


def connect(name: str) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.connect("\0" + name.removeprefix("@"))
    return connection


def with_socket(scenario: Callable[[RankSocket, Packets], Awaitable[None]]) -> None:
    async def main() -> None:
        packets: Packets = []
        ranks = RankSocket(lambda rank, packet: packets.append((rank, packet)))
        try:
            await scenario(ranks, packets)
        finally:
            ranks.close()

    run(main())


# --- packets of ranks --------------------------------------------------------------------------------------------


def test_commands_go_to_the_rank_and_not_its_subprocess() -> None:
    async def scenario(ranks: RankSocket, packets: Packets) -> None:
        rank = connect(ranks.name)
        child = connect(ranks.name)
        rank.settimeout(5)
        for number, connection in enumerate((rank, child), 1):
            connection.send(json.dumps({"type": "hello", "rank": 2}).encode())
            connection.send(json.dumps({"type": "progress", "step": number}).encode())
            await until(lambda number=number: len(packets) == number)
        assert [sender for sender, _ in packets] == [2, 2]
        assert ranks.send(2, {"type": "save"})
        child.close()
        await until(lambda: len(ranks._connections[2]) == 1)
        assert ranks.ranks() == [2] and ranks.send(2, {"type": "abort"})
        assert [json.loads(rank.recv(1000))["type"] for _ in range(2)] == ["save", "abort"]
        rank.close()
        await until(lambda: not ranks.ranks())
        assert not ranks.send(2, {"type": "save"})

    with_socket(scenario)


def test_hello_identifies_the_sender(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(ranks: RankSocket, packets: Packets) -> None:
        monkeypatch.setenv("RANK", "5")
        channel = progress.Channel(ranks.name)
        channel.send("progress", step=3, loss=1.5)
        await until(lambda: packets)
        assert packets[0][0] == 5
        assert packets[0][1].items() >= {"type": "progress", "step": 3, "loss": 1.5}.items()
        assert ranks.send(5, {"type": "nothing that it knows"})
        channel._socket.shutdown(socket.SHUT_RDWR)  # type: ignore[union-attr]
        await until(lambda: not ranks.send(5, {}))
        channel._socket.close()  # type: ignore[union-attr]

    with_socket(scenario)


class Scalar:
    """Mimics a torch or numpy scalar."""

    def __init__(self, value: object) -> None:
        self._value = value

    def item(self) -> object:
        if isinstance(self._value, list):
            raise RuntimeError("a Tensor with 2 elements cannot be converted to Scalar")
        return self._value

    def __str__(self) -> str:
        return f"tensor({self._value})"


def test_tensors_are_serialized_without_raising(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(ranks: RankSocket, packets: Packets) -> None:
        monkeypatch.setenv("RANK", "0")
        channel = progress.Channel(ranks.name)
        channel.send("progress", step=Scalar(3), loss=Scalar(1.5), tokens=Scalar([1, 2]))
        await until(lambda: packets)
        assert packets[0][1].items() >= {"step": 3, "loss": 1.5, "tokens": "tensor([1, 2])"}.items()
        channel._socket.shutdown(socket.SHUT_RDWR)  # type: ignore[union-attr]
        channel._socket.close()  # type: ignore[union-attr]

    with_socket(scenario)


def test_oversized_text_is_truncated_and_the_connection_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(ranks: RankSocket, packets: Packets) -> None:
        monkeypatch.setenv("RANK", "0")
        channel = progress.Channel(ranks.name)
        channel.send("saved", error="x" * (progress.PACKET_BYTES + 1))
        channel.send("saved", files=["x"] * progress.PACKET_BYTES)  # cannot be made to fit
        channel._socket.send(b"[" * (progress.PACKET_BYTES + 1))  # type: ignore[union-attr]
        channel._socket.send(b'{"type": "warning", "text": "\xff"}')  # type: ignore[union-attr]
        channel.send("progress", step=3)
        await until(lambda: len(packets) == 3)
        saved, warning, step = (packet for _, packet in packets)
        assert len(saved["error"]) == 4096 and "truncated from 60001 characters" in saved["error"]
        assert (warning["text"], step["step"]) == ("\ufffd", 3)
        channel._socket.shutdown(socket.SHUT_RDWR)  # type: ignore[union-attr]
        channel._socket.close()  # type: ignore[union-attr]

    with_socket(scenario)


def test_send_to_an_unconnected_rank_fails() -> None:
    async def scenario(ranks: RankSocket, packets: Packets) -> None:
        assert not ranks.send(0, {"type": "exit", "code": 3})

    with_socket(scenario)


@pytest.mark.parametrize(
    "packet",
    [b"no json", b"[1]", b'"text"', b"\xff\xff", b'{"type": "hello"}', b'{"type": "hello", "rank": "x"}',
     b"x" * 60_000],
)  # fmt: skip
def test_invalid_packet_disconnects_only_its_sender(packet: bytes) -> None:
    async def scenario(ranks: RankSocket, packets: Packets) -> None:
        with connect(ranks.name) as bad, connect(ranks.name) as good:
            bad.send(packet)
            good.send(b'{"type": "hello", "rank": 1}')
            good.send(b'{"type": "progress", "step": 1}')
            await until(lambda: packets)
            assert packets == [(1, {"type": "progress", "step": 1})]
            bad.setblocking(False)
            await until(lambda: _is_closed(bad))

    with_socket(scenario)


def _is_closed(connection: socket.socket) -> bool:
    try:
        return connection.recv(10) == b""
    except BlockingIOError:
        return False
    except OSError:
        return True


def test_restarted_rank_replaces_the_old_connection() -> None:
    async def scenario(ranks: RankSocket, packets: Packets) -> None:
        with connect(ranks.name) as new:
            with connect(ranks.name) as old:
                old.send(b'{"type": "hello", "rank": 0}')
                await until(lambda: ranks.send(0, {}))
                new.send(b'{"type": "hello", "rank": 0}')
                new.send(b'{"type": "progress"}')
                await until(lambda: packets)
            old_gone = asyncio.Event()
            asyncio.get_running_loop().call_soon(old_gone.set)
            await old_gone.wait()
            assert ranks.send(0, {"type": "for the new one"})
            assert json.loads(new.recv(1000)) == {"type": "for the new one"}

    with_socket(scenario)


def test_busy_agent_neither_blocks_the_rank_nor_loses_packets(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(ranks: RankSocket, packets: Packets) -> None:
        monkeypatch.setenv("RANK", "0")
        channel = progress.Channel(ranks.name)
        for step in range(3000):  # far more than the socket holds; the agent does not read meanwhile
            channel.send("progress", step=step, note="x" * 500)
        assert channel._queue

        def all_received() -> bool:
            channel.send("again")
            return any(packet.get("step") == 2999 for _, packet in packets)

        await until(all_received)
        assert [packet["step"] for _, packet in packets if packet["type"] == "progress"] == list(range(3000))
        channel._socket.shutdown(socket.SHUT_RDWR)  # type: ignore[union-attr]
        channel._socket.close()  # type: ignore[union-attr]

    with_socket(scenario)


def test_exit_command_sets_the_exit_code() -> None:
    async def scenario(ranks: RankSocket, packets: Packets) -> None:
        code = "from slurm_ft.train import report; report(step=1)\nimport time; time.sleep(60)"
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", code, env={**os.environ, "SLURM_FT_SOCKET": ranks.name, "RANK": "2"}
        )
        await until(lambda: packets)
        assert ranks.send(2, {"type": "exit", "code": 77})
        assert await process.wait() == 77

    with_socket(scenario)


def test_report_without_an_agent_does_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    code = "from slurm_ft.train import report; report(step=1, loss=2.0); print('fine')"
    for name in ("", "@no-such-agent"):
        out = subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "SLURM_FT_SOCKET": name, "RANK": "x"},
            capture_output=True,
            text=True,
            timeout=20,
        )
        assert (out.stdout, out.stderr) == ("fine\n", "")


def test_forked_worker_does_not_report() -> None:
    code = """if True:
        import os
        from slurm_ft.train import report
        report(step=1)
        if os.fork() == 0:
            report(step=99)
            os._exit(0)
        os.wait()
        report(step=2)
    """

    async def scenario(ranks: RankSocket, packets: Packets) -> None:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", code, env={**os.environ, "SLURM_FT_SOCKET": ranks.name, "RANK": "0"}
        )
        assert await process.wait() == 0
        await until(lambda: len(packets) == 2)
        assert [packet["step"] for _, packet in packets] == [1, 2]

    with_socket(scenario)
