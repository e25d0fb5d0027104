"""A keeper's presence on the network: its listener, its address in the run folder, and its connections to others."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Callable
from typing import Any

from slurm_ft.keeper import network
from slurm_ft.keeper.held_copies import HeldCopies
from slurm_ft.keeper.neighbors import KeeperAddress, KeeperRegistry
from slurm_ft.keeper.network import STALL_TIMEOUT
from slurm_ft.keeper.store import MemoryStore
from slurm_ft.wire.peer_stream import Connection

REGISTER_INTERVAL = 2.0
"""Seconds between the attempts to write this keeper's address, as on a full disk."""


class KeeperEndpoint:
    """Holds the copies that other keepers send (held_copies.py). More operations may be added to `listener`."""

    def __init__(
        self,
        store: MemoryStore,
        registry: KeeperRegistry,
        host: str,
        address: str,
        switch: str,
        key: bytes,
        stall: float = STALL_TIMEOUT,
    ) -> None:
        """Binds the listening socket. Raises OSError."""
        self._store = store
        self._registry = registry
        self.host = host
        self._key = key
        self._stall = stall
        self._held = HeldCopies(store)
        self.listener = network.Listener(address, key, stall, self.log)
        self.listener.operations |= {"hold": self._held.hold, "drop": self._held.drop, "ping": _answer_ping}
        self.address = KeeperAddress(address, self.listener.port, switch)
        self._last_message = ""

    def listen(self, on_registered: Callable[[], object] = lambda: None) -> None:
        """Starts accepting copies from other keepers. Calls `on_registered` once they can find this one's address."""
        self.listener.start()
        if self._registry.register(self.host, self.address):
            on_registered()
        else:
            self.log("cannot write its address to the run folder, so other nodes cannot reach it yet")
            threading.Thread(target=self._register_later, args=(on_registered,), name="register", daemon=True).start()

    def _register_later(self, on_registered: Callable[[], object]) -> None:
        while not self._store.stopped.wait(REGISTER_INTERVAL):
            if self._registry.register(self.host, self.address):
                on_registered()
                return

    def log(self, message: str) -> None:
        """Logs `message`, unless it repeats the previous one."""
        if message != self._last_message:
            self._last_message = message
            print(f"slurm-ft keeper on {self.host}: {message}", file=sys.stderr, flush=True)

    def connected(self, peer: KeeperAddress) -> contextlib.AbstractContextManager[Connection]:
        return network.connected(peer, self._key, self._stall)


def _answer_ping(connection: Connection, request: dict[str, Any]) -> None:
    connection.send_message({"ok": True})
