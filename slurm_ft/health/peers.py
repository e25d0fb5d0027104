"""Checks that need several nodes: a shared file system, connectivity and clock skew.

Each node publishes its address and port in a temporary directory. A node that sees all of these files shares the file
system. It then connects to the next node in the list, so N nodes make N connections, and compares clocks. The port is
open for a few seconds and responds only to clients that send the check's secret.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import socket
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from slurm_ft.util.coherence import read_shared, refreshed

VISIBILITY_TIMEOUT = 10.0
"""Seconds for a new file to become visible on other nodes. NFS caches directories for 3 s or more."""
CONNECT_TIMEOUT = 3.0
SKEW_LIMIT = 2.0
"""Maximum clock skew in seconds. Slurm tolerates minutes, but beyond this the logs of several nodes cannot be
ordered."""


class ProbeServer:
    """Replies to `secret` with the current time."""

    def __init__(self, address: str, secret: str) -> None:
        self._secret = secret.encode()
        self._socket = socket.create_server((address, 0))
        self._probed = threading.Event()
        self.port: int = self._socket.getsockname()[1]
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        while True:
            with contextlib.suppress(OSError):
                connection, _ = self._socket.accept()
                with connection:
                    connection.settimeout(CONNECT_TIMEOUT)
                    if connection.recv(256) == self._secret:
                        connection.sendall(f"{time.time():.6f}\n".encode())
                        self._probed.set()

    def wait(self, seconds: float) -> bool:
        """Returns whether a peer has completed its probe within `seconds`."""
        return self._probed.wait(seconds)


def probe_peer(address: str, port: int, secret: str) -> float:
    """Connects to another node's ProbeServer. Raises OSError on failure.

    Returns how many seconds its clock is ahead, accurate to half the round trip time.
    """
    with socket.create_connection((address, port), CONNECT_TIMEOUT) as connection, connection.makefile() as lines:
        connection.settimeout(CONNECT_TIMEOUT)
        started = time.time()
        connection.sendall(secret.encode())
        response = lines.readline()
        ended = time.time()
        if not response:
            raise ConnectionError("the peer closed the connection")
    return float(response) - (started + ended) / 2


def wait_for_endpoints(
    folder: Path, hosts: Sequence[str], seconds: float = VISIBILITY_TIMEOUT
) -> dict[str, dict[str, object]]:
    """Waits up to `seconds` for all nodes to publish their endpoints. Returns those that appeared."""
    deadline = time.monotonic() + seconds
    endpoints: dict[str, dict[str, object]] = {}
    while len(endpoints) < len(hosts):
        with contextlib.suppress(OSError):
            for path in refreshed(folder).iterdir():
                if path.name in hosts and path.name not in endpoints:
                    endpoints[path.name] = json.loads(read_shared(path))
        if len(endpoints) == len(hosts) or time.monotonic() > deadline:
            break
        time.sleep(0.05)
    return endpoints


def clock_offsets(hosts: Sequence[str], ahead: Mapping[str, float]) -> dict[str, float]:
    """Returns each node's clock offset from the median, in seconds.

    `ahead[host]` is the offset of the next node relative to `host`. Nodes after a failed probe are omitted, because
    their offset is unknown.
    """
    offsets = {hosts[0]: 0.0} if hosts else {}
    for host, next_host in itertools.pairwise(hosts):
        if host in offsets and host in ahead:
            offsets[next_host] = offsets[host] + ahead[host]
    median = sorted(offsets.values())[len(offsets) // 2] if offsets else 0.0
    return {host: offset - median for host, offset in offsets.items()}


def clock_faults(hosts: Sequence[str], ahead: Mapping[str, float]) -> dict[str, str]:
    """Returns a message for each node whose clock is off by more than SKEW_LIMIT."""
    return {
        host: f"its clock is {abs(offset):.1f} s {'ahead of' if offset > 0 else 'behind'} the other nodes"
        for host, offset in clock_offsets(hosts, ahead).items()
        if abs(offset) > SKEW_LIMIT
    }
