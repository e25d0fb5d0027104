"""ZeroMQ messaging with CURVE encryption between the mesh client and its host processes.

A message is a small JSON header followed by opaque byte strings. Keys and authentication come from
`slurm_ft.wire.channel`. Sockets are drained from an event loop reader callback, because a future per message would cost
more than the message itself.
"""

from __future__ import annotations

import asyncio
import json
import logging
import struct
from collections.abc import Callable, Sequence

import zmq
import zmq.asyncio
from zmq.auth.asyncio import AsyncioAuthenticator
from zmq.utils.monitor import parse_monitor_message

from slurm_ft.errors import LaunchError
from slurm_ft.mesh.transport.framing import Header, decode
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import write_atomic
from slurm_ft.wire.channel import Keys, bind

log = logging.getLogger(__name__)

Receive = Callable[[bytes, Header, list[bytes]], None]
_LENGTH = struct.Struct("!I")
PEER_IVL_MS = 1000
PEER_TIMEOUT_MS = 360_000
"""A peer that answers no ZeroMQ ping for this long is disconnected.

ZeroMQ's I/O thread answers the pings, so a client that is busy or holds the GIL stays connected. This is
how long it may be suspended. Its death is noticed sooner (client_port.py), and so is a silent node.
"""


class _SocketReader:
    """Passes each message that arrives on a ZeroMQ socket to `receive`."""

    def __init__(self, raw: zmq.Socket[bytes], receive: Callable[[list[bytes]], None]) -> None:
        self._socket = raw
        self._receive = receive
        self._loop = asyncio.get_running_loop()
        self._fd = int(raw.getsockopt(zmq.FD))
        self._scheduled = False
        self._loop.add_reader(self._fd, self._drain)
        self.poll()

    def poll(self) -> None:
        """Schedules a read if messages are waiting.

        Call this after every send: ZeroMQ's file descriptor is edge-triggered, and a send can consume the edge.
        """
        if not self._scheduled and self._readable():
            self._scheduled = True
            self._loop.call_soon(self._drain)

    def _readable(self) -> bool:
        return not self._socket.closed and bool(int(self._socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN)

    def _drain(self) -> None:
        self._scheduled = False
        while self._readable():
            message = self._socket.recv_multipart(zmq.NOBLOCK)
            try:
                self._receive(message)
            except Exception:  # keep reading: the edge-triggered descriptor will not fire again
                log.exception("dropped a mesh message because of an internal slurm-ft error")

    def close(self) -> None:
        self._loop.remove_reader(self._fd)
        self._socket.close()


def pack(header: Header, parts: Sequence[bytes] = ()) -> bytes:
    """Encodes a message as a single ZeroMQ frame, because each extra frame costs as much as a small message."""
    if len(parts) > 1:
        header = {**header, "lengths": [len(part) for part in parts]}
    encoded = json.dumps(header).encode()
    return b"".join([_LENGTH.pack(len(encoded)), encoded, *parts])


def unpack(data: bytes) -> tuple[bytes, Header, list[bytes]] | None:
    """Decodes a frame into (encoded header, header, parts). Returns None if it is malformed.

    A message that was packed without parts is decoded with one empty part.
    """
    if len(data) < _LENGTH.size:
        return None
    start = _LENGTH.size + _LENGTH.unpack_from(data)[0]
    raw = data[_LENGTH.size : start]
    header = decode(raw)
    if not isinstance(header, dict):
        return None
    parts = []
    for length in header.pop("lengths", [len(data) - start]):
        parts.append(data[start : start + length])
        start += length
    return raw, header, parts


def _set_options(raw: zmq.Socket[bytes]) -> None:
    raw.setsockopt(zmq.SNDHWM, 0)
    raw.setsockopt(zmq.RCVHWM, 0)
    raw.setsockopt(zmq.LINGER, 500)
    raw.setsockopt(zmq.HEARTBEAT_IVL, PEER_IVL_MS)
    raw.setsockopt(zmq.HEARTBEAT_TIMEOUT, PEER_TIMEOUT_MS)


class ClientSocket:
    """The client's listening socket, to which host processes connect. Use it only on the mesh's event loop."""

    def __init__(self, paths: RunPaths, address: str, receive: Receive) -> None:
        """Binds a random port on `address`. Raises LaunchError on failure."""
        keys = Keys.load(paths)
        self._receive = receive
        self._context = zmq.asyncio.Context()
        self._authenticator = AsyncioAuthenticator(self._context)
        plain: zmq.Context[zmq.Socket[bytes]] = zmq.Context.shadow(self._context)
        self._socket = plain.socket(zmq.ROUTER)
        _set_options(self._socket)
        self._socket.setsockopt(zmq.ROUTER_HANDOVER, 1)  # a relay may reconnect before its old connection has timed out
        keys.secure_server(self._socket, self._authenticator)
        try:
            endpoint = bind(self._socket, address, "the mesh")
        except LaunchError:
            self._socket.close()
            self._authenticator.stop()
            raise
        write_atomic(paths.endpoint, endpoint, 0o600)
        self._reader = _SocketReader(self._socket, self._on_message)

    def send(self, peer: bytes, header: Header, parts: Sequence[bytes] = ()) -> None:
        """Sends a message to a host process. Drops it if the peer is gone, which the supervisor detects."""
        if self._socket.closed:  # the run of a training mesh may end while its client is still closing it
            return
        self._socket.send_multipart([peer, pack(header, parts)])
        self._reader.poll()

    def _on_message(self, parts: list[bytes]) -> None:
        message = unpack(parts[1]) if len(parts) == 2 else None
        if message is not None:
            self._receive(parts[0], message[1], message[2])

    def close(self) -> None:
        self._reader.close()
        self._authenticator.stop()
        self._context.term()


class ResultBatch:
    """Sends the workers' responses that are ready together as one message."""

    def __init__(self, send: Callable[[Header, Sequence[bytes]], None]) -> None:
        self._send = send
        self._results: list[tuple[Header, bytes]] = []

    def add(self, header: Header, payload: bytes) -> None:
        if not self._results:
            asyncio.get_running_loop().call_soon(self.flush)
        self._results.append((header, payload))

    def flush(self) -> None:
        results = self._results
        self._results = []
        if results:
            self._send({"k": "rs", "rs": [header for header, _ in results]}, [payload for _, payload in results])


class HostSocket:
    """A host process's connection to the client. Calls `on_disconnect` if the established connection is lost."""

    def __init__(self, paths: RunPaths, identity: bytes, receive: Receive, on_disconnect: Callable[[], None]) -> None:
        keys = Keys.load(paths)
        self._receive = receive
        self._on_disconnect = on_disconnect
        self.endpoint = paths.endpoint.read_text()
        self.connected = False
        self._context = zmq.Context()
        self._socket = self._context.socket(zmq.DEALER)
        _set_options(self._socket)
        self._socket.setsockopt(zmq.IDENTITY, identity)
        events = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED
        monitor = self._socket.get_monitor_socket(events)
        self._monitor = _SocketReader(monitor, self._on_monitor_event)
        keys.connect(self._socket, self.endpoint)
        self._reader = _SocketReader(self._socket, self._on_message)

    def send(self, header: Header, parts: Sequence[bytes] = ()) -> None:
        self._socket.send(pack(header, parts))
        self._reader.poll()

    def _on_message(self, parts: list[bytes]) -> None:
        message = unpack(parts[0])
        if message is not None:
            self._receive(*message)  # includes the encoded header, which is forwarded to workers unchanged

    def _on_monitor_event(self, parts: list[bytes]) -> None:
        if parse_monitor_message(parts)["event"] == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            self.connected = True
        elif self.connected:
            self._on_disconnect()

    def close(self) -> None:
        self._socket.disable_monitor()
        self._monitor.close()
        self._reader.close()
        self._context.term()
