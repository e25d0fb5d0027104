"""What an agent hears from its ranks and tells the controller, where it is kept until it is acknowledged.

The ledger must know of every commit, also of those whose news was under way when the controller's host died. So each
piece of news has a number `n`, from 1 on for each agent. A controller writes down the next number alone, and the number
goes into the log with it; in its answers to signs of life it says how far it has come. One that sees a gap, or does not
know the agent, asks `who`, and is told all again from there. So nothing is lost and nothing is written twice, whichever
controller writes it.

Commits that wait for the next sign of life, or the next other news, are told as one (core/commits.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import secrets
import select
import signal
import socket
import struct
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import cast

from slurm_ft.core.commits import Commits
from slurm_ft.protocol import (
    CommitRange,
    Packet,
    RankCommand,
    Report,
    SaverDefaults,
)
from slurm_ft.train.progress import MAX_QUEUED_PACKETS, PACKET_BYTES

MOST = 100_000
"""Messages that are kept. A run without a controller for so long that there are more loses the oldest."""


class RankSocket:
    """The socket on which ranks report (see slurm_ft.train.progress).

    It is in the abstract namespace, so there is no file to leave behind; only processes of the same user
    are let in. A program that a rank starts may report too, as the rank that it has inherited; what is sent to a
    rank goes to the one that came first, which is the rank itself.
    """

    def __init__(self, on_packet: Callable[[int, Packet], None]) -> None:
        self.name = f"@slurm-ft-{secrets.token_hex(12)}"
        self._on_packet = on_packet
        self._connections: dict[int, list[socket.socket]] = {}  # of each rank, the oldest first
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
        self._socket.bind("\0" + self.name[1:])
        self._socket.listen(128)
        asyncio.get_running_loop().add_reader(self._socket, self._accept)

    def _accept(self) -> None:
        connection, _ = self._socket.accept()
        connection.setblocking(False)
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
        _, user, _ = struct.unpack("3i", credentials)
        if user != os.getuid():
            connection.close()
            return
        asyncio.get_running_loop().add_reader(connection, self._read, connection, {"rank": -1})

    def _read(self, connection: socket.socket, who: dict[str, int]) -> None:
        try:
            data = connection.recv(PACKET_BYTES)
            packet = json.loads(data) if data else None
        except BlockingIOError:
            return
        except ConnectionResetError:  # reported once, ahead of the packets that are still queued
            self._read(connection, who)
            return
        except (OSError, ValueError):
            packet = None
        hello = isinstance(packet, dict) and packet.get("type") == "hello"
        if not isinstance(packet, dict) or (hello and not isinstance(packet.get("rank"), int)):
            self._drop(connection, who["rank"])
        elif hello:
            who["rank"] = packet["rank"]
            self._connections.setdefault(who["rank"], []).append(connection)
        elif packet.get("type") == "crashed":
            asyncio.get_running_loop().call_later(packet["grace"], self._if_connected, connection, who["rank"], packet)
        else:
            self._on_packet(who["rank"], packet)

    def _if_connected(self, connection: socket.socket, rank: int, packet: Packet) -> None:
        """Once the process has exited, its exit code counts, or that of the script which started it."""
        if connection.fileno() >= 0:
            self._on_packet(rank, packet)

    def drain(self, rank: int) -> None:
        """Reads the last packets of a rank that has exited, so that they are reported before its exit."""
        for connection in list(self._connections.get(rank, ())):
            poller = select.poll()
            poller.register(connection, select.POLLIN)
            for _ in range(MAX_QUEUED_PACKETS):  # bounded: a child of the rank may still be sending
                if connection.fileno() < 0 or not poller.poll(0):
                    break
                self._read(connection, {"rank": rank})

    def _drop(self, connection: socket.socket, rank: int) -> None:
        asyncio.get_running_loop().remove_reader(connection)
        connection.close()
        left = [other for other in self._connections.pop(rank, []) if other is not connection]
        if left:
            self._connections[rank] = left

    def ranks(self) -> list[int]:
        return sorted(self._connections)

    def send(self, rank: int, packet: RankCommand) -> bool:
        """Send a packet to a rank; False when it is not connected (its program is not observed)."""
        if rank not in self._connections:
            return False
        try:
            self._connections[rank][0].send(json.dumps(packet).encode())
        except OSError:
            return False
        return True

    def broadcast(self, packet: RankCommand) -> None:
        """Send a packet to every connected process, including those that a rank has started."""
        for connection in itertools.chain(*self._connections.values()):
            with contextlib.suppress(OSError):
                connection.send(json.dumps(packet).encode())

    def close(self) -> None:
        loop = asyncio.get_running_loop()
        for connection in [*itertools.chain(*self._connections.values()), self._socket]:
            loop.remove_reader(connection)
            connection.close()


class Outbox:
    """Numbers messages, sends them, and keeps them until they are acknowledged."""

    def __init__(self, send: Callable[[Report], None]) -> None:
        self._send = send
        self._kept: deque[tuple[float, Report]] = deque(maxlen=MOST)
        self._open: tuple[Commits, int, int] | None = None
        self._usual = 0.0
        self.last = self.lost = 0
        """The number of the newest message, and how many old ones had to go."""

    @property
    def first(self) -> int:
        """The number of the oldest message that can be told again."""
        return int(self._kept[0][1]["n"]) if self._kept else self.last + 1

    def join(self, commits: Commits, attempt: int, votes: int) -> None:
        """Tell these commits, at the latest at the next `flush`. `votes` is how many the attempt has had with them."""
        together = self._open[0].joined(commits, self._usual) if self._open and self._open[1] == attempt else None
        if together is None:
            self.flush()
        else:
            self._usual = together.step_seconds
        self._open = together or commits, attempt, votes

    def flush(self) -> None:
        """Tell the commits that wait."""
        if self._open:
            (commits, attempt, votes), self._open = self._open, None
            self.tell(
                {
                    "type": "commits",
                    "attempt": attempt,
                    "rank": 0,
                    "votes": votes,
                    "age": time.monotonic() - commits.ended,
                    "seconds": commits.ended - commits.began,
                    **cast(CommitRange, commits.to_data()),
                }
            )

    def tell(self, message: Report) -> None:
        self.flush()
        self.last += 1
        numbered = message.copy()
        numbered["n"] = self.last
        self.lost += len(self._kept) == self._kept.maxlen
        self._kept.append((time.monotonic(), numbered))
        self._send(numbered)

    def acknowledged(self, n: int) -> None:
        while self._kept and self._kept[0][1]["n"] <= n:
            self._kept.popleft()

    def again(self) -> None:
        """Send all that is kept. The `age` of what it tells has grown meanwhile."""
        now = time.monotonic()
        for told, message in self._kept:
            resent = message.copy()
            if "age" in resent:
                resent["age"] += now - told
            self._send(resent)


class Saves:
    """The save of one attempt's ranks. One that has said `can_save` gets a packet; another one gets the run's save
    signal, where there is one. Whoever asks twice with the same id gets the same answers and nobody is signalled again.

    `tell(rank, packet)` and `signal_rank(number, rank)` say whether there was such a rank.
    """

    def __init__(
        self,
        index: int,
        save_signal: str,
        tell: Callable[[int, RankCommand], bool],
        signal_rank: Callable[[int, int], bool],
        send: Callable[[Report], None],
    ) -> None:
        self._index, self._tell, self._signal_rank, self._send = index, tell, signal_rank, send
        self._number = signal.Signals[save_signal] if save_signal else 0
        self.able: dict[int, SaverDefaults] = {}
        """The ranks that take requests, with the program's defaults for periodic checkpoints."""
        self._id = ""
        self._said: list[Report] = []

    def begin_attempt(self) -> None:
        """The ranks are new ones: what the old ones could, or were asked, is forgotten."""
        self.able.clear()
        self._id, self._said = "", []

    def packet(self, rank: int, packet: Packet, attempt: int) -> bool:
        """Take in a rank's packet; says whether it was about saving."""
        if packet.get("type") == "can_save":
            self.able[rank] = {"every": packet.get("every", ""), "keep": packet.get("keep", 0)}
            return True
        if packet.get("type") != "saved":
            return False
        if packet.get("id") == self._id:
            self._say(
                {
                    "type": "saved",
                    "attempt": attempt,
                    "rank": rank,
                    "id": self._id,
                    "step": packet.get("step"),
                    "wrote": packet.get("wrote"),
                    "path": packet.get("path"),
                    "error": packet.get("error"),
                }
            )
        return True

    def ask(self, id: str, attempt: int, ranks: Iterable[int]) -> None:
        """Ask these ranks, those that run here."""
        if id == self._id:
            for message in self._said:
                self._send(message)
            return
        self._id, self._said = id, []
        able = [rank for rank in ranks if rank in self.able and self._tell(rank, {"type": "save", "id": id})]
        others = [rank for rank in ranks if rank not in able] if self._number else []
        signalled = [rank for rank in others if self._signal_rank(self._number, rank)]
        self._say({"type": "save_asked", "id": id, "attempt": attempt, "index": self._index, "able": able,
                   "signalled": signalled})  # fmt: skip

    def ask_periodic(self, id: str, ranks: Iterable[int], by_signal: bool) -> None:
        """Requests a periodic checkpoint. Nobody waits for an answer."""
        for rank in ranks:
            if rank in self.able:
                self._tell(rank, {"type": "save", "id": id, "periodic": True})
            elif by_signal and self._number:
                self._signal_rank(self._number, rank)

    def _say(self, message: Report) -> None:
        self._said.append(message)
        self._send(message)
