"""Tracks to which neighbors (neighbors.py) a keeper can send its copies now.

A keeper that has failed is avoided until it answers again, because waiting for it would hold up every training step.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable

from slurm_ft.keeper import network
from slurm_ft.keeper.neighbors import KeeperAddress, KeeperRegistry, Neighbor, rank_neighbors
from slurm_ft.keeper.network import FAILURES
from slurm_ft.wire.peer_stream import Connection

NEIGHBORS_LIFETIME = 30.0
"""Seconds for which the list of neighbors is cached, to spare the shared file system."""
PROBE_INTERVAL = 0.5
"""Seconds between the attempts to reach a keeper that has failed."""
MAX_PROBE_INTERVAL = 5.0

Connect = Callable[[KeeperAddress], contextlib.AbstractContextManager[Connection]]


class NeighborChoice:
    """The neighbors of the keeper on `host`, and their failures. Probing ends when `stopped` is set.

    Attributes:
        preferred: The node that has taken the last copy. Empty before the first.
        failures: The error of each node that is avoided. Only this class changes it, under its lock.
    """

    def __init__(
        self, registry: KeeperRegistry, host: str, switch: str, connect: Connect, stopped: threading.Event
    ) -> None:
        self.preferred = ""
        self.failures: dict[str, str] = {}
        self._registry = registry
        self._host = host
        self._switch = switch
        self._connect = connect
        self._stopped = stopped
        self._lock = threading.Lock()
        self._cached: list[Neighbor] = []
        self._cache_expires = 0.0
        self._expirations = 0  # a list that was read across one of them is not cached

    def ranked(self) -> list[Neighbor]:
        """Returns the neighbors in order of preference, including those that have failed."""
        return rank_neighbors(self._neighbors(), self._switch, self.preferred)

    def _neighbors(self) -> list[Neighbor]:
        now = time.monotonic()
        with self._lock:
            if now < self._cache_expires:
                return self._cached
            expirations = self._expirations
        neighbors = self._registry.neighbors(self._host)  # without the lock, because the file system may hang
        with self._lock:
            if expirations == self._expirations:
                self._cached = neighbors
                self._cache_expires = now + (NEIGHBORS_LIFETIME if neighbors else PROBE_INTERVAL)
        return neighbors

    def expire_now(self) -> None:
        """Makes the next `ranked` read the registry again."""
        self._expire_at(0.0)

    def expire_soon(self) -> None:
        """Makes `ranked` read the registry again after at most PROBE_INTERVAL."""
        self._expire_at(time.monotonic() + PROBE_INTERVAL)

    def _expire_at(self, deadline: float) -> None:
        with self._lock:
            self._cache_expires = min(self._cache_expires, deadline)
            self._expirations += 1

    def avoid(self, host: str, failure: str) -> None:
        """Records the failure of a node's keeper, and starts probing it."""
        with self._lock:
            if host not in self.failures:
                self.failures[host] = failure
                threading.Thread(target=self._await_return, args=(host,), name="probe", daemon=True).start()

    def _await_return(self, host: str) -> None:
        """Ends the avoidance of a keeper as soon as it, or its replacement, answers."""
        interval = PROBE_INTERVAL
        while not self._stopped.wait(interval):
            interval = min(interval + PROBE_INTERVAL, MAX_PROBE_INTERVAL)
            self.expire_now()
            peer = dict(self.ranked()).get(host)
            if peer is None:  # the run has given that node up
                break
            with contextlib.suppress(*FAILURES), self._connect(peer) as connection:
                network.request(connection, {"op": "ping"})
                break
        with self._lock:
            del self.failures[host]
