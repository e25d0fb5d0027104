"""The sockets of ranks, agents and keepers: Unix sockets that pass descriptors, and TCP streams between nodes."""

from __future__ import annotations

import array
import errno
import itertools
import os
import select
import socket
import struct
from collections import deque
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace

from slurm_ft.wire.peer_stream import TIMEVAL
from tests.simulations.virtual.kernel import notify, this_process, wait_until
from tests.simulations.virtual.network import Network

KEEPALIVE_SECONDS = 11.0
RETRANSMIT_SECONDS = 0.5
END = None
"""The last item that a socket receives."""


class Sockets:
    """Data takes `delay` seconds longer between two nodes. `duplicate` copies a descriptor that is sent."""

    def __init__(self, network: Network) -> None:
        self.network = network
        self.duplicate: Callable[[int], int] = os.dup
        self.delay = 0.0
        self.listeners: dict[tuple[str, object], Socket] = {}  # by node, and path or port
        self._ports = itertools.count(1024)

    def modules(self) -> dict[str, object]:
        """Returns replacements for the modules `socket` and `select`."""
        functions = {
            "socket": lambda *arguments: Socket(self, this_process()),
            "create_server": self._create_server,
            "create_connection": self._create_connection,
            "has_dualstack_ipv6": bool,
        }
        return {
            "socket": SimpleNamespace(**vars(socket) | functions),
            "select": SimpleNamespace(**vars(select) | {"poll": Poll}),
        }

    def _create_server(self, address, **options) -> Socket:
        server = Socket(self, this_process())
        server.bind(next(self._ports))
        return server

    def _create_connection(self, address: tuple[str, int], timeout: float, source=None) -> Socket:
        client = Socket(self, this_process())
        host, port = address
        if not wait_until(partial(self.network.connects, client.process.host, host), [], timeout):
            raise TimeoutError("timed out")
        client.connect(port, host)
        return client


class Socket:
    """Each item of `inbox` is a packet with its descriptors, or for a listener a new connection."""

    def __init__(self, sockets: Sockets, process) -> None:
        self._sockets = sockets
        self.process = process
        self.inbox = deque()
        self.wakers = []
        self._in_flight = deque()  # (time of arrival, item)
        self._peer: Socket | None = None
        self._name = None
        self._timeout: float | None = None
        self._is_closed = False
        self._has_ended = False  # it has sent END
        process.on_exit.append(self.close)

    def __enter__(self) -> Socket:
        return self

    def __exit__(self, *error) -> None:
        self.close()

    # Options

    def settimeout(self, seconds: float | None) -> None:
        self._timeout = seconds

    def gettimeout(self) -> float | None:
        return self._timeout

    def setblocking(self, blocks: bool) -> None:
        self._timeout = None if blocks else 0.0

    def setsockopt(self, level: int, option: int, value) -> None:
        if (level, option) == (socket.SOL_SOCKET, socket.SO_RCVTIMEO):
            seconds, microseconds = TIMEVAL.unpack(value)
            self._timeout = seconds + microseconds / 1e6

    def getsockopt(self, *peer_credentials) -> bytes:
        return struct.pack("3i", self._peer.process.pid, os.getuid(), os.getgid())

    def getsockname(self) -> tuple[str, int]:
        return self.process.host, self._name

    def getpeername(self) -> str:
        return self._peer._name

    def fileno(self) -> int:
        return -1 if self._is_closed else 0

    # Connections

    def bind(self, name: str | int) -> None:
        self._name = name
        self._sockets.listeners[self.process.host, name] = self

    def listen(self, backlog: int) -> None:
        pass

    def connect(self, name: str | int, host: str = "") -> None:
        """Succeeds also if the listener is frozen, because its kernel answers."""
        listener = self._sockets.listeners.get((host or self.process.host, name))
        if listener is None or listener._is_closed:
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        self._peer = Socket(self._sockets, listener.process)
        self._peer._peer = self
        self._peer._name = name
        listener._arrive(self._peer)

    def accept(self) -> tuple[Socket, str]:
        if not wait_until(lambda: self.inbox, self.wakers, self._timeout):
            raise TimeoutError("timed out")
        if self.inbox[0] is END:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        return self.inbox.popleft(), ""

    def shutdown(self, how: int) -> None:
        if how == socket.SHUT_RDWR:
            self._arrive(END)
        if self._peer is not None and not self._has_ended:
            self._has_ended = True
            self._transmit(END)

    def close(self) -> None:
        self.shutdown(socket.SHUT_WR)
        self._is_closed = True

    @property
    def has_hung_up(self) -> bool:
        return END in self.inbox

    # Sending

    def sendmsg(self, buffers, ancillary=(), flags: int = 0) -> int:
        self.process.kernel.mark("sends")
        is_refused = self._peer._is_closed and (self._is_local or self.has_hung_up)
        if self._has_ended or is_refused:
            raise BrokenPipeError(errno.EPIPE, os.strerror(errno.EPIPE))
        data = b"".join(buffers)
        descriptors = [self._sockets.duplicate(each) for _, _, numbers in ancillary for each in numbers]
        self._transmit((data, descriptors))
        return len(data)

    def send(self, data: bytes, flags: int = 0) -> int:
        return self.sendmsg([data])

    @property
    def _is_local(self) -> bool:
        return self.process.host == self._peer.process.host

    @property
    def _has_route(self) -> bool:
        return self._sockets.network.connects(self.process.host, self._peer.process.host)

    def _transmit(self, item) -> None:
        if self._is_local:
            self._peer._arrive(item)
            return
        kernel = self.process.kernel
        self._in_flight.append((kernel.now + self._sockets.delay, item))
        if len(self._in_flight) == 1:
            kernel.after(self._sockets.delay, self._deliver)

    def _deliver(self) -> None:
        kernel = self.process.kernel
        if self.process.host in self._sockets.network.dead or self._peer._is_closed:
            return
        while self._in_flight and self._in_flight[0][0] <= kernel.now and self._has_route:
            self._peer._arrive(self._in_flight.popleft()[1])
        if self._in_flight:
            kernel.after(self._sockets.delay if self._has_route else RETRANSMIT_SECONDS, self._deliver)

    def _arrive(self, item) -> None:
        self.inbox.append(item)
        notify(self.wakers)

    # Receiving

    def _receive(self) -> tuple[bytes, list[int]]:
        """After a timeout it raises BlockingIOError, as with SO_RCVTIMEO. Callers treat Python's TimeoutError alike."""
        remaining = float("inf") if self._timeout is None else self._timeout
        while not wait_until(lambda: self.inbox, self.wakers, min(remaining, KEEPALIVE_SECONDS)):
            remaining -= KEEPALIVE_SECONDS
            if remaining <= 0:
                raise BlockingIOError(errno.EAGAIN, "timed out")
            if not self._has_route:
                raise OSError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))
        return (b"", []) if self.inbox[0] is END else self.inbox.popleft()

    def recv(self, size: int) -> bytes:
        return self._receive()[0]

    def recvmsg(self, *sizes_and_flags):
        data, descriptors = self._receive()
        rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors).tobytes()
        return data, [rights], 0, None

    def recvmsg_into(self, buffers, *sizes_and_flags):
        data, _ = self._receive()
        count = min(len(data), len(buffers[0]))
        buffers[0][:count] = data[:count]
        if count < len(data):
            self.inbox.appendleft((data[count:], []))
        return count, [], 0, None


class Poll:
    """Watches one socket."""

    def register(self, watched: Socket, events: int) -> None:
        self._watched = watched
        self._events = events

    def poll(self, milliseconds: float) -> bool:
        if milliseconds:
            wait_until(self._is_ready, self._watched.wakers, milliseconds / 1000)
        return self._is_ready()

    def _is_ready(self) -> bool:
        return self._watched.has_hung_up if self._events == select.POLLRDHUP else bool(self._watched.inbox)
