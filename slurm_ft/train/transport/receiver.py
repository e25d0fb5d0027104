"""Fetches a state from a donor over several connections.

Each connection has a thread that takes missing chunks from a shared queue and pipelines its requests. A chunk counts
once its checksum matches. If a connection breaks, the thread returns its chunks to the queue and reconnects.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from slurm_ft.train.transport import wire
from slurm_ft.train.transport.chunks import ChunkedTensors, digest
from slurm_ft.train.transport.fabric import ExposedMemory
from slurm_ft.train.transport.skeleton import Skeleton, unflatten
from slurm_ft.train.transport.wire import PeerGone, Refused, TransportError

PIPELINE_DEPTH = 16
"""Outstanding requests per connection. They keep the donor busy while the receiving thread waits for a CPU."""
MAX_TRIES = 3
"""Consecutive connections without a received chunk after which the donor counts as lost."""
RETRY_DELAY = 0.1


def layout(node: Any) -> Any:
    """Returns a skeleton without its plain values. It is equal for states with the same tensor structure."""
    if isinstance(node, dict):
        return {key: layout(item) for key, item in node.items() if key not in ("v", "b", "p", "spec")}
    return [layout(item) for item in node] if isinstance(node, list) else node


@dataclass
class PartialState:
    """The target tensors of a transfer, and the chunks that have arrived so far."""

    layout: Any
    data: ChunkedTensors
    tensors: list[Any]
    chunks: set[int] = field(default_factory=set)


class Fetch:
    """Receives one state from one donor.

    `partial` is what an earlier, failed transfer has received. `expose` optionally opens the target tensors to
    libfabric writes.
    """

    def __init__(
        self,
        address: tuple[str, int],
        key: bytes,
        step: int,
        deadline: float,
        stall: float,
        partial: PartialState | None,
        expose: Callable[[ChunkedTensors], ExposedMemory | None] | None = None,
    ) -> None:
        self._address, self._key, self._step = address, key, step
        self._deadline, self._stall = deadline, stall
        self._expose = expose
        self._exposed: ExposedMemory | None = None
        self._opening = threading.Lock()
        self.partial = partial
        self.bytes_received = self.bytes_put = 0
        self.wrote = False
        self._lock = threading.Lock()
        self._missing: deque[int] = deque()
        self._checksums: dict[int, bytes] = {}
        self._failure: Exception | None = None
        self._refusal: Refused | None = None

    def _connect(self, with_skeleton: bool) -> tuple[wire.Connection, dict[str, Any]]:
        remaining = self._deadline - time.monotonic()
        if remaining <= 0:
            raise TimeoutError("the state transfer timed out")
        try:
            stream = socket.create_connection(self._address, timeout=min(remaining, self._stall))
        except OSError as error:
            raise PeerGone(f"the donor cannot be reached: {error}") from None
        connection = wire.Connection(
            stream, min(self._deadline, time.monotonic() + wire.HANDSHAKE_SECONDS), self._stall
        )
        try:
            try:
                wire.client_handshake(connection, self._key)
            except TimeoutError:
                if time.monotonic() >= self._deadline:
                    raise
                raise PeerGone("the handshake with the donor timed out") from None
            connection.deadline = self._deadline
            # Only the first connection waits for the donor to reach this step. Later ones succeed at once or never.
            remaining = max(self._deadline - time.monotonic(), 0.0) if with_skeleton else 0.0
            connection.send_message({"step": self._step, "seconds": remaining, "skeleton": with_skeleton})
            connection.stall = max(remaining, self._stall)
            response = connection.receive_message()
            connection.stall = self._stall
        except BaseException:
            connection.close()
            raise
        if not response.get("ok"):
            connection.close()
            raise Refused(str(response.get("why", "the donor refused")))
        return connection, response

    def run(self, own: Any, connections: int) -> Any:
        """Returns the state. On TransportError or TimeoutError, `partial` holds the chunks that have arrived."""
        connection, response = self._connect_first()
        with contextlib.ExitStack() as stack:
            stack.callback(connection.close)
            state, arrived = self._allocate(response["skeleton"], int(response["chunk_bytes"]), own)
            stack.callback(self._close_exposed)
            count = min(connections, max(len(self._missing), 1))
            workers = [
                threading.Thread(target=self._run_connection, args=(None,), daemon=True) for _ in range(count - 1)
            ]
            for worker in workers:
                worker.start()
            self._run_connection(connection)
            for worker in workers:
                worker.join()
        if len(arrived.chunks) < arrived.data.chunks:
            raise self._failure or self._refusal or PeerGone("lost the connection to the donor")
        self.partial = None
        return state

    def _connect_first(self) -> tuple[wire.Connection, dict[str, Any]]:
        for attempt in range(MAX_TRIES):
            try:
                return self._connect(with_skeleton=True)
            except PeerGone:
                if attempt == MAX_TRIES - 1:
                    raise
                time.sleep(RETRY_DELAY)
        raise AssertionError

    def _allocate(self, skeleton: Skeleton, chunk_bytes: int, own: Any) -> tuple[Any, PartialState]:
        if chunk_bytes < 1:
            raise TransportError(f"the donor sent an invalid chunk size: {chunk_bytes}")
        state, tensors = unflatten(skeleton, own)
        shape, partial = layout(skeleton), self.partial
        if partial is not None and partial.layout == shape and partial.data.chunk_bytes == chunk_bytes:
            for old, new in zip(partial.tensors, tensors, strict=True):
                if old.data_ptr() != new.data_ptr():
                    new.set_(old)  # reuse the storage with the received chunks
            self._checksums = {chunk: digest(partial.data.buffers(chunk)) for chunk in partial.chunks}
        self.partial = PartialState(shape, ChunkedTensors(tensors, chunk_bytes), tensors)
        self._missing = deque(range(self.partial.data.chunks))
        return state, self.partial

    def _run_connection(self, connection: wire.Connection | None) -> None:
        failures = 0
        try:
            while self._missing and self._failure is None:
                try:
                    if connection is None:
                        connection, _ = self._connect(with_skeleton=False)
                    self._offer_fabric(connection)
                    failures = 0 if self._receive_chunks(connection) else failures
                except PeerGone:
                    failures += 1
                    if failures >= MAX_TRIES:
                        raise
                    time.sleep(RETRY_DELAY)
                finally:
                    if connection is not None:
                        connection.close()
                    connection = None
        except Refused as error:  # the donor accepts no new connections, but the open ones may finish
            self._refusal = error
        except Exception as error:
            self._failure = self._failure or error

    def _offer_fabric(self, connection: wire.Connection) -> None:
        with self._opening:
            if self._expose is not None and self.partial is not None:
                self._exposed, self._expose = self._expose(self.partial.data), None
        if self._exposed is not None:
            self.wrote = True  # the donor may write at any time from now on
            connection.send([wire.GET.pack(wire.INVITE, wire.NO_CHECKSUM)])
            connection.send_message(self._exposed.invitation())

    def _close_exposed(self) -> None:
        if self._exposed is not None:
            self._exposed.close()

    def _receive_chunks(self, connection: wire.Connection) -> int:
        """Receives missing chunks over one connection, and returns their number. Raises PeerGone if it breaks before
        the first."""
        assert self.partial is not None
        data, requested, received = self.partial.data, deque[int](), 0
        try:
            while self._failure is None:
                while len(requested) < PIPELINE_DEPTH and self._missing:
                    with contextlib.suppress(IndexError):  # another thread was faster
                        requested.append(self._missing.popleft())
                        connection.send(
                            [wire.GET.pack(requested[-1], self._checksums.get(requested[-1], wire.NO_CHECKSUM))]
                        )
                if not requested:
                    break
                self._take_chunk(connection, data, requested[0])
                self.partial.chunks.add(requested.popleft())
                received += 1
            return received
        except PeerGone:
            if received:
                return received
            raise
        finally:
            self._missing.extendleft(reversed(requested))

    def _take_chunk(self, connection: wire.Connection, data: ChunkedTensors, chunk: int) -> None:
        kind, size, checksum = wire.CHUNK.unpack(connection.receive(wire.CHUNK.size))
        if kind == wire.SAME and self._checksums.get(chunk) == checksum:
            return
        put = kind == wire.PUT and self._exposed is not None
        buffers = data.buffers(chunk) if put else data.receive_buffers(chunk)
        expected_size = sum(map(len, buffers))
        if not put and (kind != wire.SENT or size != expected_size):
            raise Refused(f"the donor's response for chunk {chunk} is malformed")
        self._checksums.pop(chunk, None)
        self.wrote = True
        if not put:
            connection.receive_into(buffers)
        if digest(buffers) != checksum:
            raise PeerGone(f"chunk {chunk} has a wrong checksum")
        if not put:
            data.flush(chunk)
        with self._lock:
            self.bytes_received += expected_size
            self.bytes_put += expected_size if put else 0
