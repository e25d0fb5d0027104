"""Delivers messages once and in order over a connection that may break and come back.

ZeroMQ reconnects by itself, but drops what was in flight. So each side numbers its messages, and keeps them until the
other has acknowledged them in a heartbeat.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from slurm_ft.mesh.transport.framing import Header


class Delivery:
    """One end of a connection. `transmit` may lose messages, but must not reorder them."""

    def __init__(self, transmit: Callable[[Header, Sequence[bytes]], None]) -> None:
        self._transmit = transmit
        self._unacknowledged: deque[tuple[Header, Sequence[bytes]]] = deque()
        self._sent = 0
        self._received = 0
        self._resends = 0

    def send(self, header: Header, parts: Sequence[bytes] = ()) -> None:
        self._sent += 1
        self._unacknowledged.append(({**header, "n": self._sent}, parts))
        self._transmit(*self._unacknowledged[-1])

    def beat(self) -> None:
        """Sends a heartbeat, which acknowledges the received messages and reveals lost ones."""
        self._transmit({"k": "beat", "sent": self._sent, "received": self._received, "resends": self._resends}, ())

    def accepts(self, header: Header) -> bool:
        """Takes each incoming message. Returns whether it is the next one to handle."""
        if header["k"] == "beat":
            self._on_beat(header)
        elif header["k"] == "resend":
            self._resend(header)
        elif header["n"] == self._received + 1:
            self._received += 1
            return True
        return False

    def _on_beat(self, header: Header) -> None:
        while self._unacknowledged and self._unacknowledged[0][0]["n"] <= header["received"]:
            self._unacknowledged.popleft()
        if header["sent"] > self._received:
            self._transmit({"k": "resend", "resends": header["resends"]}, ())

    def _resend(self, header: Header) -> None:
        # All heartbeats that were queued during an outage reveal the same gap.
        if header["resends"] == self._resends:
            self._resends += 1
            for message in self._unacknowledged:
                self._transmit(*message)
