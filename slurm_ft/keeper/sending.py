"""Transfers one snapshot between keepers over an authenticated stream (slurm_ft/wire/peer_stream.py).

The sender transmits (offset, bytes) segments in the order in which a rank writes them: it invalidates the old record,
then sends the tensors, and finally the new record and its number. An interrupted transfer therefore leaves no snapshot
that looks valid, and the receiver need not parse the data.
"""

from __future__ import annotations

import contextlib
import os
import struct
from collections.abc import Iterator

from slurm_ft.keeper.memory_format import PAGE, WORD, SnapshotFile
from slurm_ft.wire.peer_stream import Connection, PeerRefused

try:
    import xxhash
except ImportError:  # without xxhash, unchanged chunks are sent too
    xxhash = None  # type: ignore[assignment]

CHUNK_BYTES = 4 << 20
SEGMENT_HEADER = struct.Struct("<QQ")
"""The offset and length of the segment that follows. A length of 0 ends the snapshot."""
READY = b"+"
ALLOCATION_TIMEOUT = 600.0
"""Seconds to wait while the peer allocates its buffer, which can take about one second per GiB."""

ChunkDigests = dict[int, bytes]
"""The digests of the chunks that the receiver already has, by offset."""


class SnapshotOverwritten(Exception):
    """The rank overwrote the snapshot before the transfer finished."""


def send_snapshot(connection: Connection, source: SnapshotFile, stamp: bytes, digests: ChunkDigests) -> None:
    """Sends the snapshot with this stamp, and waits for the acknowledgment.

    Chunks that match `digests` are skipped. Raises SnapshotOverwritten or a connection error, after which `digests` is
    invalid.
    """
    parts = source.parts
    _send(connection, parts.records, WORD.pack(0))
    for at, size in ((0, PAGE), (parts.layout_at, parts.layout_bytes)):
        _send(connection, at, os.pread(source.descriptor, size, at))
    record = stamp + source.payload(stamp)
    buffer = memoryview(bytearray(min(CHUNK_BYTES, source.size)))
    for at in range(parts.data, source.size, CHUNK_BYTES):
        chunk = buffer[: source.size - at]
        os.preadv(source.descriptor, [chunk], at)
        if source.stamp != stamp:
            raise SnapshotOverwritten
        digest = xxhash.xxh3_128_digest(chunk) if xxhash is not None else b""
        if not digest or digests.get(at) != digest:
            _send(connection, at, chunk)
        digests[at] = digest
    _send(connection, parts.records + WORD.size, record[WORD.size :])
    _send(connection, parts.records, record[: WORD.size])
    end_transfer(connection)


def end_transfer(connection: Connection) -> None:
    """Tells the peer that no segment follows, and waits for the acknowledgment."""
    connection.send([SEGMENT_HEADER.pack(0, 0)])
    await_ready(connection)


def _send(connection: Connection, at: int, data: bytes | memoryview) -> None:
    connection.send([SEGMENT_HEADER.pack(at, len(data)), data])


def receive_snapshot(connection: Connection, descriptor: int, size: int) -> None:
    """Receives a snapshot into the `size`-byte buffer `descriptor`. The caller must then call `send_ready`.

    Raises a connection error, or Refused if a segment lies outside the buffer.
    """
    buffer = memoryview(bytearray(CHUNK_BYTES))
    while True:
        at, length = SEGMENT_HEADER.unpack(connection.receive(SEGMENT_HEADER.size))
        if not length:
            return
        if at + length > size:
            raise PeerRefused(f"a segment of {length} bytes at offset {at} exceeds the {size}-byte buffer")
        while length:
            chunk = buffer[:length]
            connection.receive_into([chunk])
            os.pwrite(descriptor, chunk, at)
            at += len(chunk)
            length -= len(chunk)


def send_ready(connection: Connection) -> None:
    """Tells the peer that the snapshot has been stored."""
    connection.send([READY])


def await_ready(connection: Connection) -> None:
    """Waits for the peer's `send_ready`. Raises PeerRefused if the peer sends anything else."""
    if connection.receive(len(READY)) != READY:
        raise PeerRefused("the peer could not store the snapshot")


@contextlib.contextmanager
def allocation_timeout(connection: Connection) -> Iterator[None]:
    """Temporarily raises the stall timeout to ALLOCATION_TIMEOUT. TCP keepalive still detects a dead node."""
    stall = connection.stall
    connection.stall = ALLOCATION_TIMEOUT
    try:
        yield
    finally:
        connection.stall = stall
