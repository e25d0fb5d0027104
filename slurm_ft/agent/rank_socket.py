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
        self._connections: dict[int, list[socket.socket]] = {}  # by rank; the first gets the commands
        self._attached: set[socket.socket] = set()
        self._training: set[socket.socket] = set()
        self._crashes: dict[socket.socket, Packet] = {}  # of processes that are still connected
        self.activity: dict[int, Activity] = {}  # the last answer of each connected process, by PID
        self.hellos = 0
        self.ever_trained = False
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
        asyncio.get_running_loop().add_reader(connection, self._read, connection, {"rank": -1})

    def _read(self, connection: socket.socket, sender: dict[str, int]) -> None:
        """Handles one packet, or closes a connection that has ended. A `hello` stores its rank in `sender`."""
        try:
            data = connection.recv(PACKET_BYTES + 1)
            if len(data) > PACKET_BYTES:  # the rest is lost, but the rank still needs its connection
                return
            packet = json.loads(data.decode(errors="replace")) if data else None
            if len(data) > MAX_FIELD_LENGTH:
                packet = truncate_strings(packet)
        except BlockingIOError:
            return
        except ConnectionResetError:  # reported once, ahead of the packets that are still queued
            self._read(connection, sender)
            return
        except (OSError, ValueError, RecursionError):
            packet = None
        if not isinstance(packet, dict):  # the process has exited, or does not speak this protocol
            self._drop(connection, sender["rank"])
            return
        is_hello = packet.get("type") == "hello"
        if is_hello and not isinstance(packet.get("rank"), int):
            self._drop(connection, sender["rank"])
        elif is_hello:
            sender["rank"] = packet["rank"]
            self._connections.setdefault(sender["rank"], []).append(connection)
            self.hellos += 1
        elif packet.get("type") == "attached":
            self._attach(connection, sender["rank"], packet)
        elif packet.get("type") == "launch":
            asyncio.get_running_loop().remove_reader(connection)
            self._on_launcher(connection, cast(LaunchRequest, packet))
        elif packet.get("type") == "activity":
            self.activity[peer_credentials(connection)[0]] = cast(Activity, packet)
        elif packet.get("type") == "crashed":
            self._crashes[connection] = packet
            asyncio.get_running_loop().call_later(
                packet["grace"], self._deliver_if_connected, connection, sender["rank"], packet
            )
        else:
            self._on_packet(sender["rank"], packet)

    def _attach(self, connection: socket.socket, rank: int, packet: Packet) -> None:
        """Directs the rank's commands to a process that trains, or that a launcher has started as the rank."""
        connections = self._connections.get(rank, [])
        if connection not in connections:
            return
        self._attached.add(connection)
        if packet.get("wrapped") or not self._training.isdisjoint(connections):
            return
        connections.remove(connection)
        connections.insert(0, connection)
        if packet.get("trains"):
            self._training.add(connection)
            self.ever_trained = True

    def attached_pid(self, rank: int) -> int | None:
        """Returns the PID of the process that gets the rank's commands, if it runs with the bootstrap."""
        connections = self._connections.get(rank)
        return peer_credentials(connections[0])[0] if connections and connections[0] in self._attached else None

    def has_training(self, rank: int) -> bool:
        """Returns whether a process of the rank has started to train, and is still connected."""
        return not self._training.isdisjoint(self._connections.get(rank, ()))

    def crash_of(self, rank: int) -> Packet | None:
        """Returns the crash report of a process of the rank that has yet to exit."""
        return next((self._crashes[each] for each in self._connections.get(rank, ()) if each in self._crashes), None)

    def pids(self) -> list[int]:
        """Returns the PIDs of all connected processes."""
        return [peer_credentials(connection)[0] for connection in itertools.chain(*self._connections.values())]

    def _deliver_if_connected(self, connection: socket.socket, rank: int, packet: Packet) -> None:
        """Delivers a crash report only if the process is still connected. Otherwise its exit code, or that of its
        wrapper script, decides whether the rank failed."""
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
        self.activity.pop(peer_credentials(connection)[0], None)
        connection.close()
        self._attached.discard(connection)
        self._training.discard(connection)
        self._crashes.pop(connection, None)
        remaining = [other for other in self._connections.pop(rank, []) if other is not connection]
        if remaining:
            self._connections[rank] = remaining

    def ranks(self) -> list[int]:
        return sorted(self._connections)

    def send(self, rank: int, packet: RankCommand) -> bool:
        """Sends a command to a rank. Returns False if it is not connected, as with a program that is not Python."""
        if rank not in self._connections:
            return False
        try:
            self._connections[rank][0].send(json.dumps(packet).encode())
        except OSError:
            return False
        return True

    def broadcast(self, packet: RankCommand) -> None:
        """Sends a command to every connected process, including the ranks' subprocesses."""
        for connection in itertools.chain(*self._connections.values()):
            with contextlib.suppress(OSError):
                connection.send(json.dumps(packet).encode())

    def close(self) -> None:
        loop = asyncio.get_running_loop()
        for connection in [*itertools.chain(*self._connections.values()), self._socket]:
            loop.remove_reader(connection)
            connection.close()
