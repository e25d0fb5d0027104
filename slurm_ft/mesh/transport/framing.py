"""Length-prefixed messages over Unix sockets between a host process and its workers.

Workers import this module, so it must not import ZeroMQ.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
import struct
from collections.abc import Callable
from typing import Any

from slurm_ft.util import secrets

Header = dict[str, Any]
_LENGTHS = struct.Struct("!IQ")


def is_control_message(header: Header) -> bool:
    """Returns whether the message must reach a worker whose main thread is busy."""
    return header["k"] in ("cancel", "met", "lost", "confirmed") or bool(header.get("async"))


def decode(data: bytes) -> Any:
    """Parses JSON. Returns None if the data is invalid."""
    try:
        return json.loads(data)
    except ValueError:
        return None


class FramedConnection(asyncio.Protocol):
    """An asyncio connection between a worker and its host process.

    The host process sets `owner` to the worker's local rank.
    """

    owner: int | None = None

    def __init__(
        self,
        on_message: Callable[[FramedConnection, Header, bytes], None],
        on_close: Callable[[FramedConnection], None],
    ) -> None:
        self._on_message = on_message
        self._on_close = on_close
        self._buffer = bytearray()
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        peer = transport.get_extra_info("socket")
        credentials = peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
        self.peer_pid, uid, _ = struct.unpack("3i", credentials)
        if uid != os.getuid():
            transport.abort()

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        start = 0
        buffer = self._buffer
        while len(buffer) - start >= _LENGTHS.size:
            header_size, payload_size = _LENGTHS.unpack_from(buffer, start)
            begin = start + _LENGTHS.size
            if len(buffer) - begin < header_size + payload_size:
                break
            header = decode(bytes(buffer[begin : begin + header_size]))
            start = begin + header_size + payload_size
            if isinstance(header, dict):
                self._on_message(self, header, bytes(buffer[begin + header_size : start]))
        if start:
            del buffer[:start]

    def connection_lost(self, _: Exception | None) -> None:
        self._transport = None
        self._on_close(self)

    def send(self, header: bytes, payload: bytes = b"") -> None:
        if self._transport is not None:
            # A single write wakes the worker only once, but that is not worth copying a large payload.
            head = _LENGTHS.pack(len(header), len(payload)) + header
            if len(payload) < 65536:
                self._transport.write(head + payload)
            else:
                self._transport.write(head)
                self._transport.write(payload)

    def end_output(self) -> None:
        """Lets the peer finish what it has been sent, and drops later messages."""
        if self._transport is not None:
            self._transport.write_eof()
            self._transport = None

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()


async def serve_framed(factory: Callable[[], FramedConnection]) -> tuple[asyncio.Server, str]:
    """Listens on an abstract Unix socket, which leaves no file behind. Returns the server and the socket name."""
    name = f"@slurm-ft-mesh-{secrets.token_hex(12)}"
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    listener.bind("\0" + name[1:])
    return await asyncio.get_running_loop().create_unix_server(factory, sock=listener, backlog=512), name


class WorkerConnection:
    """A worker's blocking connection to its host process."""

    def __init__(self, name: str) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
        self._socket.connect("\0" + name[1:])
        self._reader = self._socket.makefile("rb")

    def send(self, header: Header, payload: bytes = b"") -> None:
        encoded = json.dumps(header).encode()
        self._socket.sendall(_LENGTHS.pack(len(encoded), len(payload)) + encoded)
        if payload:
            self._socket.sendall(payload)

    def close(self) -> None:
        self._reader.close()
        self._socket.close()

    def receive(self) -> tuple[Header, bytes] | None:
        """Returns the next message, or None if the host process closed the connection."""
        lengths = self._read_exactly(_LENGTHS.size)
        if lengths is None:
            return None
        header_size, payload_size = _LENGTHS.unpack(lengths)
        body = self._read_exactly(header_size + payload_size)
        return None if body is None else (json.loads(body[:header_size]), body[header_size:])

    def _read_exactly(self, count: int) -> bytes | None:
        with contextlib.suppress(ConnectionError):
            if len(data := self._reader.read(count)) == count:
                return data
        return None
