"""A node's end of a connection to the client's tether (tether.py). Each node imports it, so it must load fast."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Mapping
from typing import NamedTuple

CONNECT_TIMEOUT = 20.0
KEEPALIVE = {socket.TCP_KEEPIDLE: 30, socket.TCP_KEEPINTVL: 10, socket.TCP_KEEPCNT: 3}
FAST_KEEPALIVE = {socket.TCP_KEEPIDLE: 2, socket.TCP_KEEPINTVL: 2, socket.TCP_KEEPCNT: 4}
"""A node that is cut off ends its workers after 10 s, because a spare may take over their work and their files."""


class Client(NamedTuple):
    """Where a client listens, and the random text by which it differs from a later user of that port."""

    address: str
    port: int
    greeting: str
    pulse: str

    def connect(self, keepalive: Mapping[int, int] = KEEPALIVE) -> socket.socket:
        """Raises ConnectionRefusedError if the client is gone, and another OSError if it is unreachable."""
        with contextlib.ExitStack() as stack:
            connection = stack.enter_context(socket.create_connection((self.address, self.port), CONNECT_TIMEOUT))
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in keepalive.items():
                connection.setsockopt(socket.IPPROTO_TCP, option, value)
            connection.settimeout(None)  # a suspended client answers when it continues
            if connection.recv(len(self.greeting), socket.MSG_WAITALL) != self.greeting.encode():
                raise ConnectionRefusedError("another program answers")
            stack.pop_all()
            return connection

    def watch(self, on_lost: Callable[[], object]) -> None:
        """Calls `on_lost` in a thread once the client is dead or unreachable. The kernel answers for a paused one."""

        def wait() -> None:
            with contextlib.suppress(OSError), self.connect(FAST_KEEPALIVE) as connection:
                connection.recv(1)
            on_lost()

        threading.Thread(target=wait, name="slurm-ft-client", daemon=True).start()
