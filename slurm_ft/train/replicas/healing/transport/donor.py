"""Serves the state of one sync step to peers that hold the run's key."""

from __future__ import annotations

import contextlib
import logging
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from typing import Any

from slurm_ft.native.errors import NativeError
from slurm_ft.train.replicas.healing.transport import wire
from slurm_ft.train.replicas.healing.transport.fabric import RemoteTarget, Sender
from slurm_ft.train.replicas.healing.transport.wire import PeerGone, PeerRefused, TransportError, digest
from slurm_ft.train.state.chunks import ChunkedTensors
from slurm_ft.train.state.codec import Skeleton

logger = logging.getLogger(__name__)

MAX_UNAUTHENTICATED = 64
"""The limit on connections that have not authenticated yet. Further ones are closed at once."""
IN_QUORUM = ""
"""Takes the place of an offer's name for the state that is served within the quorum."""


class _NotServed(Exception):
    """The donor does not have the state that a receiver has asked for. The message is sent to the receiver."""


@dataclass
class ServedState:
    """A state that the donor is serving. Checksums are cached, so that several receivers share the cost."""

    step: int
    skeleton: Skeleton
    data: ChunkedTensors
    frozen: list[int]
    """The numbers of the skeleton's tensors that come first in `data` (frozen.py)."""
    shared: ServedState | None = None
    """The same state without its local tensors."""
    digests: dict[int, bytes] = field(default_factory=dict)
    senders: dict[str, Sender] = field(default_factory=dict)
    opening: threading.Lock = field(default_factory=threading.Lock)

    def sender(self, provider: str, host: str) -> Sender:
        """Returns the libfabric sender for `provider`, and opens it on first use. Raises NativeError."""
        with self.opening:
            if provider not in self.senders:
                self.senders[provider] = Sender(provider, host, self.data)
            return self.senders[provider]

    def close(self) -> None:
        for sender in self.senders.values():
            sender.close()
        if self.shared is not None:
            self.shared.close()

    def digest(self, chunk: int, buffers: list[memoryview]) -> bytes:
        if chunk not in self.digests:
            self.digests[chunk] = digest(buffers)
        return self.digests[chunk]


def _disconnect(connection: wire.Connection) -> None:
    with contextlib.suppress(OSError):
        connection.stream.shutdown(socket.SHUT_RDWR)


class Donor:
    """Listens on an ephemeral port on all interfaces until `close`, with one thread per connection.

    Between `allow` and `disallow` it reads the tensors in place. `disallow` disconnects receivers that make no progress
    for `stall` seconds, so a hung receiver delays its donor by at most that long. An offer is served
    beside that state, and never delays the donor.
    """

    def __init__(self, key: bytes, timeout: float, stall: float, host: str) -> None:
        self._key = key
        self._timeout = timeout
        self._stall = stall
        self._host = host
        self._changed = threading.Condition()  # guards what is served and who reads it; never held while sending
        self._served: ServedState | None = None
        self._offers: dict[str, ServedState] = {}
        self._readers: dict[wire.Connection, str] = {}  # the offer that each one reads, or IN_QUORUM
        self._read_at: dict[str, float] = {}
        self.on_query: Callable[[dict[str, Any]], dict[str, Any]] = lambda _: {}
        self._failed_quorum: int | None = None
        self._unauthenticated = 0
        self._closed = False
        dualstack = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if dualstack else socket.AF_INET
        self._server = socket.create_server(("", 0), family=family, backlog=128, dualstack_ipv6=dualstack)
        self.port = int(self._server.getsockname()[1])
        threading.Thread(target=self._accept, name="slurm-ft donor", daemon=True).start()

    def allow(self, served: ServedState) -> None:
        """Serves a state to the receivers of the current quorum, until `disallow`."""
        with self._changed:
            self._served = served
            self._changed.notify_all()

    def disallow(self) -> None:
        """Stops serving. Returns when all receivers have finished or were disconnected, so the tensors may change."""
        with self._changed:
            served = self._served
            self._served = None
            while readers := self._readers_of(IN_QUORUM):
                oldest = min(readers, key=lambda connection: connection.active_at)
                if time.monotonic() - oldest.active_at > self._stall:
                    logger.warning("disconnecting a peer that has fetched no data for %g s", self._stall)
                    _disconnect(oldest)
                self._changed.wait(max(oldest.active_at + self._stall - time.monotonic(), 0.1))
        if served is not None:
            served.close()

    def refuse(self, quorum_id: int | None) -> None:
        """Refuses the receivers of a quorum whose sync step has failed here. They would wait for a state in vain."""
        with self._changed:
            self._failed_quorum = quorum_id
            self._changed.notify_all()

    def _readers_of(self, offer: str) -> list[wire.Connection]:
        return [connection for connection, name in self._readers.items() if name == offer]

    def offer(self, name: str, served: ServedState) -> None:
        """Serves a state outside the quorum, until `withdraw(name)`."""
        with self._changed:
            self._offers[name] = served
            self._changed.notify_all()

    def withdraw(self, name: str) -> None:
        """Stops serving an offer, and disconnects its receivers."""
        with self._changed:
            served = self._offers.pop(name, None)
            for connection in self._readers_of(name):
                _disconnect(connection)
            self._changed.wait_for(lambda: not self._readers_of(name))
        if served is not None:
            served.close()

    def offer_read_at(self, name: str) -> float:
        """Returns when a peer last read the offer `name` (time.monotonic())."""
        with self._changed:
            return time.monotonic() if self._readers_of(name) else self._read_at.get(name, -inf)

    def close(self) -> None:
        """Stops listening, and ends all offers and all waits for a state."""
        self._closed = True
        # A blocked accept() is woken by shutdown, not by close.
        with contextlib.suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()
        for name in list(self._offers):
            self.withdraw(name)
        with self._changed:
            served = self._served
            self._served = None
            self._changed.notify_all()
        if served is not None:
            served.close()

    def _accept(self) -> None:
        while not self._closed:
            try:
                stream, _ = self._server.accept()
            except OSError:
                if self._closed:
                    return
                time.sleep(0.05)  # probably out of file descriptors; retry
                continue
            with self._changed:
                accepted = self._unauthenticated < MAX_UNAUTHENTICATED
                if accepted:
                    self._unauthenticated += 1
            if accepted:
                threading.Thread(target=self._serve, args=(stream,), name="slurm-ft donor", daemon=True).start()
            else:
                stream.close()

    def _serve(self, stream: socket.socket) -> None:
        with stream:
            connection = wire.Connection(stream, time.monotonic() + wire.HANDSHAKE_SECONDS, self._stall)
            try:
                request = self._receive_request(connection)
                self._handle_request(connection, request)
            except (PeerRefused, IndexError) as error:
                logger.warning("rejected a peer: %s", error)
            except (TransportError, TimeoutError, OSError) as error:
                logger.debug("a peer's connection ended: %s", error)

    def _receive_request(self, connection: wire.Connection) -> dict[str, Any]:
        """Authenticates a new connection, and returns its request."""
        try:
            wire.server_handshake(connection, self._key)
            connection.deadline = inf
            return connection.receive_message()
        finally:
            with self._changed:
                self._unauthenticated -= 1

    def _handle_request(self, connection: wire.Connection, request: dict[str, Any]) -> None:
        if request.get("watch"):  # or `disallow` would wait for a connection that the receiver has replaced
            wire.watch_link(connection.stream)
        if "query" in request:
            connection.send_message(self.on_query(request["query"]))
        else:
            self._send_state(connection, request)

    def _send_state(self, connection: wire.Connection, request: dict[str, Any]) -> None:
        try:
            step = int(request["step"])
            seconds = float(request["seconds"])
        except (KeyError, TypeError, ValueError):
            raise PeerRefused(f"malformed request: {str(request)[:100]}") from None
        offer = str(request.get("offer", IN_QUORUM))
        try:
            served = self._start_reading(connection, offer, step, min(seconds, self._timeout), request.get("quorum"))
        except _NotServed as refusal:
            connection.send_message({"ok": False, "why": str(refusal)})
            return
        if request.get("shared") and served.shared is not None:
            served = served.shared
        try:
            response: dict[str, Any] = {"ok": True}
            if request.get("skeleton"):
                response.update(skeleton=served.skeleton, chunk_bytes=served.data.chunk_bytes, frozen=served.frozen)
            connection.send_message(response)
            self._send_chunks(connection, served)
        finally:
            self._stop_reading(connection)

    def _start_reading(
        self, connection: wire.Connection, offer: str, step: int, seconds: float, quorum_id: int | None
    ) -> ServedState:
        """Waits up to `seconds` for the state of `step`, and makes `connection` its reader. Raises _NotServed."""
        deadline = time.monotonic() + seconds
        with self._changed:
            while (served := self._state_named(offer)) is None:
                if quorum_id is not None and quorum_id == self._failed_quorum:
                    raise _NotServed(f"sync step {step} has failed in the donor")
                remaining = deadline - time.monotonic()
                if self._closed or remaining <= 0:
                    raise _NotServed(f"the donor did not reach sync step {step} in time")
                self._changed.wait(remaining)
            if served.step != step:
                raise _NotServed(f"the donor is at sync step {served.step}, not {step}")
            self._readers[connection] = offer
            connection.active_at = time.monotonic()
            return served

    def _state_named(self, offer: str) -> ServedState | None:
        return self._served if offer == IN_QUORUM else self._offers.get(offer)

    def _stop_reading(self, connection: wire.Connection) -> None:
        with self._changed:
            offer = self._readers.pop(connection)
            self._read_at[offer] = time.monotonic()
            self._changed.notify_all()

    def _send_chunks(self, connection: wire.Connection, served: ServedState) -> None:
        """Answers a receiver's requests for chunks until it disconnects."""
        target: RemoteTarget | None = None
        while True:
            try:
                chunk, receiver_checksum = wire.GET.unpack(connection.receive(wire.GET.size))
            except PeerGone:
                return  # the receiver has finished or died
            if chunk == wire.INVITE:
                target = self._connect_fabric(connection.receive_message(), served)
                continue
            buffers = served.data.buffers(chunk)
            may_change = self._readers[connection] != IN_QUORUM  # as the buffers of an offer do in a forward pass
            checksum = digest(buffers) if may_change else served.digest(chunk, buffers)
            if receiver_checksum == checksum:
                connection.send([wire.CHUNK.pack(wire.SAME, 0, checksum)])
            elif target is not None and self._put(target, chunk):
                connection.send([wire.CHUNK.pack(wire.PUT, 0, checksum)])
            else:
                target = None
                size = sum(map(len, buffers))
                connection.send([wire.CHUNK.pack(wire.SENT, size, checksum), *buffers])

    def _connect_fabric(self, invitation: dict[str, Any], served: ServedState) -> RemoteTarget | None:
        try:
            return served.sender(str(invitation.get("provider")), self._host).connect(invitation)
        except NativeError as error:
            logger.warning("cannot use libfabric; sending the state over TCP: %s", error)
            return None

    def _put(self, target: RemoteTarget, chunk: int) -> bool:
        try:
            target.put(chunk, self._stall / 2)  # leaves time to fall back to TCP before the receiver gives up
        except NativeError as error:
            logger.warning("a libfabric write failed; sending the rest of the state over TCP: %s", error)
            return False
        return True
