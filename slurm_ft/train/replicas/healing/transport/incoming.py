"""Puts the chunks of one transfer into the receiver's tensors. receiver.py has the connections and their threads."""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from slurm_ft.train.replicas.healing.transport import wire
from slurm_ft.train.replicas.healing.transport.fabric import ExposedMemory
from slurm_ft.train.replicas.healing.transport.frozen import frozen_first
from slurm_ft.train.replicas.healing.transport.wire import PeerGone, PeerRefused, TransportError, digest
from slurm_ft.train.state.chunks import ChunkedTensors
from slurm_ft.train.state.codec import Skeleton, unflatten

logger = logging.getLogger(__name__)

PIPELINE_DEPTH = 16
"""Outstanding requests per connection. They keep the donor busy while the receiving thread waits for a CPU."""

Expose = Callable[[ChunkedTensors], ExposedMemory | None]
"""Opens the target tensors to libfabric writes, or returns None if TCP is to be used."""


def layout(tensors: list[Any], frozen: list[int]) -> tuple[Any, ...]:
    """Returns a value that is equal for states whose chunks correspond.

    `frozen` decides the order. Without it, weights of one shape could take each other's memory.
    """
    return frozen, [(tensor.dtype, tensor.shape, tensor.device) for tensor in tensors]


@dataclass
class PartialState:
    """The target tensors of a transfer, and the chunks that have arrived so far."""

    layout: Any
    data: ChunkedTensors
    tensors: list[Any]
    chunks: set[int] = field(default_factory=set)
    unverified: set[int] = field(default_factory=set)
    """Chunks from earlier transfers or of frozen weights. They are kept if their checksums match the donor's."""

    def has_same_chunks(self, other_layout: Any, chunk_bytes: int) -> bool:
        return bool(self.layout == other_layout and self.data.chunk_bytes == chunk_bytes)

    def share_memory_with(self, tensors: list[Any]) -> None:
        """Makes corresponding `tensors` use the storage with the received chunks."""
        for old, new in zip(self.tensors, tensors, strict=True):
            if old.data_ptr() != new.data_ptr():
                new.set_(old)


class IncomingState:
    """The state that one transfer receives. After `allocate`, the thread of each connection may call its methods.

    A chunk is in `missing`, requested by exactly one thread, or in `partial.chunks`. So no two threads write the same
    memory.

    Attributes:
        partial: The chunks that have arrived. Until `allocate`, those of an earlier transfer, if any.
        missing: The chunks that no thread has requested.
        wrote: Whether the target tensors may have changed. It is set before the first byte arrives.
        bytes_received: The tensor bytes that have arrived.
        bytes_put: The part of those that has come over libfabric.
    """

    def __init__(self, partial: PartialState | None, expose: Expose | None) -> None:
        self.partial = partial
        self.missing: deque[int] = deque()
        self.wrote = False
        self._checksums: dict[int, bytes] = {}  # of the unverified chunks

        self._lock = threading.Lock()  # guards the byte counts
        self.bytes_received = 0
        self.bytes_put = 0

        self._opening = threading.Lock()  # guards the one call of `_expose`
        self._expose = expose
        self._exposed: ExposedMemory | None = None

    def allocate(
        self, skeleton: Skeleton, frozen: list[int], chunk_bytes: int, own: Any, trusted: bool
    ) -> tuple[Any, PartialState]:
        """Builds the state to receive into, reuses what an earlier transfer has received, and queues all chunks."""
        if chunk_bytes < 1:
            raise TransportError(f"the donor sent an invalid chunk size: {chunk_bytes}")
        state, numbered = unflatten(skeleton, own, trusted)
        shape = layout(numbered, frozen)
        tensors, frozen_chunks = frozen_first(numbered, frozen, chunk_bytes)
        earlier = self.partial
        unverified = set(range(frozen_chunks))
        if earlier is not None and earlier.has_same_chunks(shape, chunk_bytes):
            earlier.share_memory_with(tensors)
            unverified |= earlier.chunks | earlier.unverified
        self.partial = PartialState(shape, ChunkedTensors(tensors, chunk_bytes), tensors, unverified=unverified)
        self.missing = deque(range(self.partial.data.chunks))
        return state, self.partial

    def offer_fabric(self, connection: wire.Connection) -> None:
        """Invites the donor to write over libfabric, if that is in use. The first call exposes the tensors."""
        with self._opening:
            if self._expose is not None and self.partial is not None:
                self._exposed = self._expose(self.partial.data)
                self._expose = None
        if self._exposed is not None:
            self.wrote = True  # the donor may write at any time from now on
            connection.send([wire.GET.pack(wire.INVITE, wire.NO_CHECKSUM)])
            connection.send_message(self._exposed.invitation(PIPELINE_DEPTH))

    def close_exposed(self) -> None:
        if self._exposed is not None:
            self._exposed.close()
            over_tcp = self.bytes_received - self.bytes_put
            if over_tcp:
                logger.warning("a donor sent %d bytes over TCP instead of libfabric; its log says why", over_tcp)

    def request_chunk(self, connection: wire.Connection, partial: PartialState, chunk: int) -> None:
        """Asks the donor for a chunk. With the checksum of this rank's copy, the donor sends it only if it differs."""
        if chunk in partial.unverified:
            self._checksums[chunk] = digest(partial.data.buffers(chunk))
        connection.send([wire.GET.pack(chunk, self._checksums.get(chunk, wire.NO_CHECKSUM))])

    def take_chunk(self, connection: wire.Connection, data: ChunkedTensors, chunk: int) -> None:
        """Reads the donor's response for one chunk. When this returns, the target tensors have that chunk."""
        kind, size, checksum = wire.CHUNK.unpack(connection.receive(wire.CHUNK.size))
        if kind == wire.SAME and self._checksums.get(chunk) == checksum:
            return
        if kind == wire.PUT and self._exposed is not None:
            self._exposed.collect(chunk)
            self._take_put_chunk(data, chunk, checksum)
            return
        buffers = data.receive_buffers(chunk)
        if kind != wire.SENT or size != sum(map(len, buffers)):
            raise PeerRefused(f"the donor's response for chunk {chunk} is malformed")
        self._note_overwrite(chunk)
        connection.receive_into(buffers)
        _verify(chunk, buffers, checksum)
        data.flush(chunk)
        with self._lock:
            self.bytes_received += size

    def _take_put_chunk(self, data: ChunkedTensors, chunk: int, checksum: bytes) -> None:
        """Verifies and counts a chunk that the donor has written over libfabric."""
        buffers = data.buffers(chunk)
        size = sum(map(len, buffers))
        self._note_overwrite(chunk)
        _verify(chunk, buffers, checksum)
        with self._lock:
            self.bytes_received += size
            self.bytes_put += size

    def _note_overwrite(self, chunk: int) -> None:
        self._checksums.pop(chunk, None)
        self.wrote = True


def _verify(chunk: int, buffers: list[memoryview], checksum: bytes) -> None:
    if digest(buffers) != checksum:
        raise PeerGone(f"chunk {chunk} has a wrong checksum")
