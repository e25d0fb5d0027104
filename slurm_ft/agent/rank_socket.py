"""The Unix socket between an agent and its ranks. The ranks' side is train/runtime/progress.py."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import select
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import cast

from slurm_ft.train.runtime.progress import MAX_QUEUED_PACKETS, PACKET_BYTES
from slurm_ft.util import secrets
from slurm_ft.util.truncation import MAX_FIELD_LENGTH, truncate_strings
from slurm_ft.wire.protocol import LaunchRequest, Packet, RankCommand
from slurm_ft.wire.rank_packets import Activity


def peer_credentials(connection: socket.socket) -> tuple[int, int]:
    """Returns the PID and the user ID of the peer, as this process's namespaces number them."""
    pid, uid, _ = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return pid, uid


@dataclass(eq=False)
class _Client:
    """A connected process.

    Attributes:
        connection: Its socket.
        rank: The rank that its `hello` has named, and -1 until then.
        is_attached: Whether it runs with the bootstrap.
        trains: Whether it is the process of its rank that has started to train.
        crash: Its crash report, if it has sent one.
    """

    connection: socket.socket
    rank: int = -1
    is_attached: bool = False
    trains: bool = False
    crash: Packet | None = None

    @property
    def pid(self) -> int:
        pid, _ = peer_credentials(self.connection)
        return pid

    @property
    def is_connected(self) -> bool:
        return self.connection.fileno() >= 0


class _ConnectionEnded(Exception):
    """The process has exited, or does not speak this protocol."""


def _receive(connection: socket.socket) -> Packet | None:
    """Returns the next packet, or None if there is none or it is too large. Raises _ConnectionEnded."""
    try:
        data = connection.recv(PACKET_BYTES + 1)
    except BlockingIOError:
        return None
    except ConnectionResetError:  # reported once, ahead of the packets that are still queued
        return _receive(connection)
    except OSError:
        raise _ConnectionEnded from None
    if not data:
        raise _ConnectionEnded
    if len(data) > PACKET_BYTES:  # the rest is lost, but the rank still needs its connection
        return None
    try:
        packet = json.loads(data.decode(errors="replace"))
        if len(data) > MAX_FIELD_LENGTH:
            packet = truncate_strings(packet)
    except (ValueError, RecursionError):
        raise _ConnectionEnded from None
    if not isinstance(packet, dict):
        raise _ConnectionEnded
    return packet


class RankSocket:
    """Receives packets from ranks and sends them commands.

    The socket is in the abstract namespace, so it leaves no file behind, and it accepts only processes of the same
    user. Several processes of a rank's command may connect under its number. Commands go to the first one that has
    started to train (train/runtime/attachment.py), and until then to the oldest.
    """

    def __init__(
        self,
        on_packet: Callable[[int, Packet], None],
        on_launcher: Callable[[socket.socket, LaunchRequest], None] = lambda connection, _: connection.close(),
    ) -> None:
        """Starts to listen. `on_launcher` takes over the connection of a launcher such as torchrun."""
        self._on_launcher = on_launcher
        self.name = f"@slurm-ft-{secrets.token_hex(12)}"
        self._on_packet = on_packet
        self._connections: dict[int, list[_Client]] = {}  # by rank; the first gets the commands
        self.activity: dict[int, Activity] = {}  # the last answer of each connected process, by PID
        self.hellos = 0  # how many processes have introduced themselves so far
        self.ever_trained = False
        self.unwrapped: set[int] = set()  # the ranks whose Python the agent or a launcher has started
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
        self._socket.bind("\0" + self.name[1:])
        self._socket.listen(128)
        asyncio.get_running_loop().add_reader(self._socket, self._accept)

    def _accept(self) -> None:
        connection, _ = self._socket.accept()
        connection.setblocking(False)
        _, uid = peer_credentials(connection)
        if uid != os.getuid():
            connection.close()
            return
        asyncio.get_running_loop().add_reader(connection, self._read, _Client(connection))

    def _read(self, client: _Client) -> None:
        """Handles one packet, or closes a connection that has ended."""
        try:
            packet = _receive(client.connection)
        except _ConnectionEnded:
            self._drop(client)
            return
        if packet is None:
            return
        match packet.get("type"):
            case "hello":
                self._on_hello(client, packet)
            case "attached":
                self._on_attached(client, packet)
            case "launch":
                asyncio.get_running_loop().remove_reader(client.connection)
                self._on_launcher(client.connection, cast(LaunchRequest, packet))
            case "activity":
                self.activity[client.pid] = cast(Activity, packet)
            case "crashed":
                client.crash = packet
                asyncio.get_running_loop().call_later(packet["grace"], self._deliver_if_connected, client, packet)
            case _:
                self._on_packet(client.rank, packet)

    def _on_hello(self, client: _Client, packet: Packet) -> None:
        if not isinstance(packet.get("rank"), int):
            self._drop(client)
            return
        client.rank = packet["rank"]
        self._connections.setdefault(client.rank, []).append(client)
        self.hellos += 1

    def _on_attached(self, client: _Client, packet: Packet) -> None:
        """Directs the rank's commands to a process that trains, or that a launcher has started as the rank."""
        clients = self._clients_of(client.rank)
        if client not in clients:
            return
        client.is_attached = True
        if packet.get("wrapped") is False:
            self.unwrapped.add(client.rank)
        if packet.get("wrapped") or self.has_training(client.rank):
            return
        clients.remove(client)
        clients.insert(0, client)
        if packet.get("trains"):
            client.trains = True
            self.ever_trained = True

    def _deliver_if_connected(self, client: _Client, crash: Packet) -> None:
        """Delivers a crash report if the process is still connected.

        Otherwise its exit code, or that of its wrapper script, decides whether the rank has failed.
        """
        if client.is_connected:
            self._on_packet(client.rank, crash)

    def _drop(self, client: _Client) -> None:
        asyncio.get_running_loop().remove_reader(client.connection)
        self.activity.pop(client.pid, None)
        client.connection.close()
        remaining = [other for other in self._connections.pop(client.rank, []) if other is not client]
        if remaining:
            self._connections[client.rank] = remaining

    def _clients_of(self, rank: int) -> list[_Client]:
        return self._connections.get(rank, [])

    def _all_clients(self) -> list[_Client]:
        return list(itertools.chain.from_iterable(self._connections.values()))

    def ranks(self) -> list[int]:
        """Returns the ranks that have a connected process."""
        return sorted(self._connections)

    def pids(self) -> list[int]:
        """Returns the PIDs of all connected processes."""
        return [client.pid for client in self._all_clients()]

    def attached_pid(self, rank: int) -> int | None:
        """Returns the PID of the process that gets the rank's commands, if it runs with the bootstrap."""
        clients = self._clients_of(rank)
        if clients and clients[0].is_attached:
            return clients[0].pid
        return None

    def has_training(self, rank: int) -> bool:
        """Returns whether a process of the rank has started to train, and is still connected."""
        return any(client.trains for client in self._clients_of(rank))

    def crash_of(self, rank: int) -> Packet | None:
        """Returns the crash report of a process of the rank that has yet to exit."""
        for client in self._clients_of(rank):
            if client.crash is not None:
                return client.crash
        return None

    def drain(self, rank: int) -> None:
        """Reads the last packets of a rank that has exited, so that they are reported before its exit."""
        for client in list(self._clients_of(rank)):
            poller = select.poll()
            poller.register(client.connection, select.POLLIN)
            for _ in range(MAX_QUEUED_PACKETS):  # bounded: a child of the rank may still be sending
                if not client.is_connected or not poller.poll(0):
                    break
                self._read(client)

    def send(self, rank: int, packet: RankCommand) -> bool:
        """Sends a command to a rank. Returns False if it is not connected, as with a program that is not Python."""
        if rank not in self._connections:
            return False
        try:
            self._connections[rank][0].connection.send(json.dumps(packet).encode())
        except OSError:
            return False
        return True

    def broadcast(self, packet: RankCommand) -> None:
        """Sends a command to every connected process, including the ranks' subprocesses."""
        for client in self._all_clients():
            with contextlib.suppress(OSError):
                client.connection.send(json.dumps(packet).encode())

    def close(self) -> None:
        loop = asyncio.get_running_loop()
        connections = [client.connection for client in self._all_clients()]
        for connection in [*connections, self._socket]:
            loop.remove_reader(connection)
            connection.close()
