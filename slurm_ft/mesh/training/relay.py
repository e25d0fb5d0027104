"""Connects a node's ranks to the client of a training mesh.

    python -m slurm_ft.mesh.training.relay FOLDER SLOT RANK_SOCKET

The agent starts it, with the socket for the workers as its standard input. It forwards messages without unpickling
them, and holds the node's lasting memory. It supervises nothing, and outlasts any pause of the client.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
import sys
import threading

from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.mesh.client_port import Client
from slurm_ft.mesh.lifetime import holder
from slurm_ft.mesh.lifetime.stop_requests import CLIENT_IS_GONE
from slurm_ft.mesh.memory import MemoryHolder
from slurm_ft.mesh.transport.delivery import Delivery
from slurm_ft.mesh.transport.framing import FramedConnection, Header, is_control_message
from slurm_ft.mesh.transport.sockets import HostSocket, ResultBatch
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.runtime.progress import PACKET_BYTES
from slurm_ft.util import secrets
from slurm_ft.util.files import read_json
from slurm_ft.util.stdio import ignore_stdio_errors
from slurm_ft.util.storage import retry
from slurm_ft.util.truncation import fit_json
from slurm_ft.wire.channel import HEARTBEAT
from slurm_ft.wire.peer_stream import address_towards
from slurm_ft.wire.protocol import Packet

IGNORED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
"""Slurm may send these to all processes of a job step that has yet to save. The relay dies with its agent."""


class Relay:
    """Serves the workers of the newest attempt. Create it in the event loop."""

    def __init__(self, files: RunPaths, slot: int, rank_socket: str) -> None:
        self._config = retry(read_json, files.mesh)
        self._memory = MemoryHolder()
        self._attempt = 0
        self._connections: dict[tuple[int, str], FramedConnection] = {}  # by local rank and role
        self._pids: dict[int, int] = {}
        self._agent = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._agent.connect("\0" + rank_socket[1:])
        self._socket = HostSocket(files, f"{slot}.{secrets.token_hex(8)}".encode(), self._from_client, lambda: None)
        self._client = Delivery(self._socket.send)
        self._results = ResultBatch(self._client.send)

    async def run(self, listener: socket.socket) -> None:
        threading.Thread(target=self._stop_run_when_client_is_gone, name="slurm-ft-client", daemon=True).start()
        await asyncio.get_running_loop().create_unix_server(
            lambda: FramedConnection(self._from_worker, self._on_disconnect), sock=listener, backlog=socket.SOMAXCONN
        )
        while True:
            await asyncio.sleep(HEARTBEAT)
            self._client.beat()

    def _stop_run_when_client_is_gone(self) -> None:
        holder.hold(Client(*self._config["client"]), os.environ.get("SLURM_JOB_ID", ""))
        # Not with a file: the run folder may be full, or have been deleted along with the program.
        self._ask_agent({"type": "mesh_stop", "why": CLIENT_IS_GONE, "code": EXIT_TRY_AGAIN})

    def _from_worker(self, connection: FramedConnection, header: Header, payload: bytes) -> None:
        if header["k"] == "configure":
            node = {"memory_socket": self._memory.socket_name, "address": address_towards(self._socket.endpoint)}
            connection.send(json.dumps(self._config["worker"] | node).encode())
        elif header["k"] == "hello":
            self._on_hello(connection, header)
        elif connection.owner is not None:
            self._results.add({**header, "local": connection.owner}, payload)

    def _on_hello(self, connection: FramedConnection, header: Header) -> None:
        """Registers a worker's "data" or "control" connection, and announces the node once all workers have both.

        The first connection of a new attempt discards the connections of the previous attempt.
        """
        attempt = header["incarnation"] + 1
        if attempt < self._attempt:
            return
        if attempt > self._attempt:
            for earlier in self._connections.values():
                earlier.owner = None
            self._connections.clear()
            self._attempt = attempt
        local = header["local"]
        self._connections[local, header["role"]] = connection
        self._pids[local] = connection.peer_pid
        if header["role"] == "data":
            connection.owner = local
        if len(self._connections) == 2 * self._config["worker"]["per_host"]:
            self._client.send({"k": "up", "attempt": attempt, "pids": [pid for _, pid in sorted(self._pids.items())]})

    def _on_disconnect(self, connection: FramedConnection) -> None:
        if connection.owner is not None:
            self._results.flush()
            self._client.send({"k": "gone", "attempt": self._attempt, "local": connection.owner})

    def _from_client(self, raw: bytes, header: Header, parts: list[bytes]) -> None:
        """Forwards a message to the workers that it names, or to the agent if it asks for a stop or a restart."""
        # A call for an earlier attempt has failed in the client, which may have repeated it.
        if not self._client.accepts(header) or header["attempt"] != self._attempt:
            return
        kind = header["k"]
        if kind == "stop_run":
            self._ask_agent({"type": "mesh_stop", "why": header["why"], "code": header["code"]})
            return
        if kind in ("restart", "close"):
            error = header.get("error")
            self._ask_agent({"type": "mesh_request", "request": kind, "attempt": self._attempt, "error": error})
        for local in header["to"]:
            if kind == "close":
                self._connections[local, "data"].end_output()
            elif kind != "restart":
                self._connections[local, "control" if is_control_message(header) else "data"].send(raw, parts[0])

    def _ask_agent(self, fields: Packet) -> None:
        packet = fit_json(json.dumps(fields).encode(), PACKET_BYTES)
        assert packet is not None  # only two of its strings can be long
        self._agent.send(packet)


async def main() -> None:
    folder, slot, rank_socket = sys.argv[1:]
    ignore_stdio_errors()
    for number in IGNORED_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    await Relay(RunPaths(folder), int(slot), rank_socket).run(socket.socket(fileno=sys.stdin.fileno()))


if __name__ == "__main__":
    asyncio.run(main())
