"""The TCP connections to a keeper, from other keepers, the controller and restarted ranks.

Each connection is authenticated with the run's key (wire/peer_stream.py), and carries one request. A request names an
operation `op`. A reply has `ok` and, on failure, the message `why`.
"""

from __future__ import annotations

import contextlib
import ipaddress
import math
import socket
import socketserver
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from slurm_ft.keeper.neighbors import KeeperAddress
from slurm_ft.keeper.protocol import KeeperRefused
from slurm_ft.keeper.sending import SnapshotOverwritten, allocation_timeout
from slurm_ft.wire.peer_stream import (
    HANDSHAKE_SECONDS,
    Connection,
    PeerRefused,
    TransportError,
    client_handshake,
    server_handshake,
)

PURPOSE = b"slurm-ft copies of kept state, version 1"
STALL_TIMEOUT = 10.0
CONNECT_TIMEOUT = 2.0
SHUTDOWN_POLL_INTERVAL = 0.2
KEEPALIVE = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 5),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 2),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3),
)
"""TCP keepalive options that detect a dead node after 11 s, even on an idle connection."""
MAX_UNAUTHENTICATED = 256
"""The limit on connections that have not finished the handshake. Further ones are closed immediately."""
FAILURES = (OSError, TransportError, KeeperRefused, ValueError)

Message = dict[str, Any]
Operation = Callable[[Connection, Message], None]


class Listener(socketserver.ThreadingTCPServer):
    """Serves `operations` on an ephemeral port, with one thread per connection. Raises OSError if it cannot bind."""

    daemon_threads = True
    block_on_close = False

    def __init__(self, address: str, key: bytes, stall: float, log: Callable[[str], None]) -> None:
        """Listens on all interfaces, unless the run reaches this node at a loopback `address`."""
        is_local = _is_loopback(address)
        dual = socket.has_dualstack_ipv6() and not is_local
        self.address_family = socket.AF_INET6 if dual or (is_local and ":" in address) else socket.AF_INET
        bound = address if is_local else "", 0
        super().__init__(bound, None, bind_and_activate=False)  # type: ignore[arg-type]
        self.socket.close()
        self.socket = socket.create_server(bound, family=self.address_family, backlog=1024, dualstack_ipv6=dual)
        self.port: int = self.socket.getsockname()[1]
        self.operations: dict[str, Operation] = {}
        self.on_request: Callable[[], None] = lambda: None
        self._key = key
        self._stall = stall
        self._log = log
        self._lock = threading.Lock()
        self._unauthenticated = 0  # changed only under the lock

    def start(self) -> None:
        threading.Thread(target=self.serve_forever, args=(SHUTDOWN_POLL_INTERVAL,), name="listen", daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()

    def verify_request(self, request: Any, client_address: Any) -> bool:
        return self._unauthenticated < MAX_UNAUTHENTICATED

    def finish_request(self, request: Any, client_address: Any) -> None:
        connection = Connection(request, time.monotonic() + HANDSHAKE_SECONDS, self._stall)
        try:
            message = self._authenticate(connection)
            connection.deadline = math.inf
            self.on_request()
            self._dispatch(connection, message)
        except (*FAILURES, SnapshotOverwritten) as error:
            self._log(f"a connection from another node failed: {error}")

    def _authenticate(self, connection: Connection) -> Message:
        with self._lock:
            self._unauthenticated += 1
        try:
            server_handshake(connection, self._key)
            return connection.receive_message()
        finally:
            with self._lock:
                self._unauthenticated -= 1

    def _dispatch(self, connection: Connection, message: Message) -> None:
        try:
            self.operations[str(message["op"])](connection, message)
        except KeeperRefused as error:
            connection.send_message({"ok": False, "why": str(error)})
        except (KeyError, TypeError, ValueError) as error:
            connection.send_message({"ok": False, "why": f"malformed request: {error!r}"})


def _is_loopback(address: str) -> bool:
    try:
        return ipaddress.ip_address(address).is_loopback
    except ValueError:
        return False


@contextlib.contextmanager
def connected(
    peer: KeeperAddress, key: bytes, stall: float = STALL_TIMEOUT, patience: float = HANDSHAKE_SECONDS
) -> Iterator[Connection]:
    """Connects to a keeper, which has `patience` seconds for the handshake. Raises one of FAILURES."""
    with socket.create_connection((peer.address, peer.port), timeout=min(CONNECT_TIMEOUT, patience)) as stream:
        for level, option, value in KEEPALIVE:
            stream.setsockopt(level, option, value)
        connection = Connection(stream, time.monotonic() + patience, max(stall, patience))
        client_handshake(connection, key)
        connection.deadline = math.inf
        connection.stall = stall
        yield connection


def interrupt(connection: Connection) -> None:
    """Ends a transfer in which another thread may be blocked."""
    with contextlib.suppress(OSError):
        connection.stream.shutdown(socket.SHUT_RDWR)


def request(connection: Connection, message: Message) -> Message:
    """Sends a request for which the keeper may have to allocate memory, and returns the reply."""
    connection.send_message(message)
    with allocation_timeout(connection):
        return reply(connection)


def reply(connection: Connection) -> Message:
    """Returns the next reply. Raises PeerRefused with the keeper's reason."""
    message = connection.receive_message()
    if message.get("ok") is not True:
        raise PeerRefused(str(message.get("why", "the keeper gave no reason")))
    return message
