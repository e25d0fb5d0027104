from __future__ import annotations

import contextlib
import itertools
import json
import socket
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from slurm_ft.health import fabric

VISIBILITY_TIMEOUT = 10.0
"""Seconds until a file must be seen by the others; NFS keeps what it knows of a folder for 3 s and more."""
CONNECT_TIMEOUT = 3.0
TRANSPORT_TIMEOUT = 10.0
SKEW_LIMIT = 2.0
"""Seconds. Slurm's credentials bear minutes, but logs of several hosts cannot be put in order beyond this."""


class ProbeServer:
    """A host's port: answers `word` with the time, and with memory to write to where a `transport` is to be tried."""

    def __init__(self, address: str, word: str, transport: bool = False) -> None:
        self._word, self._address, self._transport = word.encode(), address, transport
        self._socket = socket.create_server((address, 0))
        self._called = threading.Event()
        self.port: int = self._socket.getsockname()[1]
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        while True:
            with contextlib.suppress(OSError):
                connection, _ = self._socket.accept()
                with connection:
                    connection.settimeout(CONNECT_TIMEOUT)
                    if connection.recv(256) == self._word:
                        connection.sendall(f"{time.time():.6f}\n".encode())
                        if self._transport:
                            connection.settimeout(TRANSPORT_TIMEOUT)
                            fabric.receive(connection, self._address)
                        self._called.set()

    def wait(self, seconds: float) -> bool:
        """Until somebody has called."""
        return self._called.wait(seconds)


def probe_peer(address: str, port: int, word: str, here: str = "") -> tuple[float, str]:
    """How far ahead of ours the clock of the other is, in seconds; half the round trip is the error. And with our
    address, `here`, how a state would travel there. Raises OSError."""
    with socket.create_connection((address, port), CONNECT_TIMEOUT) as connection, connection.makefile() as answers:
        connection.settimeout(CONNECT_TIMEOUT)
        begun = time.time()
        connection.sendall(word.encode())
        answer = answers.readline()
        ended = time.time()
        if not answer:
            raise ConnectionError("it hung up")
        connection.settimeout(TRANSPORT_TIMEOUT)
        way = fabric.measure(answers.readline(), here) if here else ""
    return float(answer) - (begun + ended) / 2, way


def publish_endpoint(folder: Path, host: str, facts: Mapping[str, object]) -> None:
    hidden = folder / f".{host}"
    hidden.write_text(json.dumps(facts), encoding="utf-8")
    hidden.rename(folder / host)


def wait_for_endpoints(
    folder: Path, hosts: Sequence[str], seconds: float = VISIBILITY_TIMEOUT
) -> dict[str, dict[str, object]]:
    """The tokens of all these hosts, or of those that were seen in time."""
    deadline = time.monotonic() + seconds
    found: dict[str, dict[str, object]] = {}
    while len(found) < len(hosts):
        with contextlib.suppress(OSError):
            for path in folder.iterdir():  # listing makes NFS look again
                if path.name in hosts and path.name not in found:
                    found[path.name] = json.loads(path.read_text(encoding="utf-8"))
        if len(found) == len(hosts) or time.monotonic() > deadline:
            break
        time.sleep(0.05)
    return found


def clock_offsets(hosts: Sequence[str], ahead: Mapping[str, float]) -> dict[str, float]:
    """By how many seconds each host's clock is ahead of most of them. `ahead[h]`: of h's next one against h.

    Pure. A host behind one that could not be asked is left out, since nothing is known of it.
    """
    offsets = {hosts[0]: 0.0} if hosts else {}
    for host, following in itertools.pairwise(hosts):
        if host in offsets and host in ahead:
            offsets[following] = offsets[host] + ahead[host]
    middle = sorted(offsets.values())[len(offsets) // 2] if offsets else 0.0
    return {host: offset - middle for host, offset in offsets.items()}


def clock_faults(hosts: Sequence[str], ahead: Mapping[str, float]) -> dict[str, str]:
    """A sentence for each host whose clock is off. Pure."""
    return {
        host: f"its clock is {abs(offset):.1f} s {'ahead of' if offset > 0 else 'behind'} the others'"
        for host, offset in clock_offsets(hosts, ahead).items()
        if abs(offset) > SKEW_LIMIT
    }
