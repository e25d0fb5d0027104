"""Transfers one snapshot between keepers over an authenticated stream (slurm_ft/wire/peer_stream.py).

The sender transmits (offset, bytes) segments in the order in which a rank writes them: it invalidates the old record,
then sends the tensors, the new record and finally the commit word. An interrupted transfer therefore leaves the
previous snapshot intact, and the receiver need not parse the data.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import struct
import threading
import time
from collections.abc import Iterator

from slurm_ft.keeper.memory_format import COMMIT_AT, HEADER, WORD, SnapshotFile, SnapshotInfo
from slurm_ft.wire.peer_stream import Connection, Refused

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


def layout_digest(source: SnapshotFile) -> str:
    """Returns a digest that is equal for buffers with the same tensors at the same offsets."""
    parts = source.parts
    layout = os.pread(source.descriptor, parts.layout_bytes, parts.layout_at)
    return hashlib.sha256(os.pread(source.descriptor, HEADER.size, 0) + layout).hexdigest()


def send_snapshot(
    connection: Connection,
    source: SnapshotFile,
    snapshot: SnapshotInfo,
    number: int,
    digests: ChunkDigests,
    duty_cycle: float,
    stopped: threading.Event,
) -> None:
    """Sends `snapshot`, which the receiver stores as snapshot `number`, and waits for the acknowledgment.

    Chunks that match `digests` are skipped. `duty_cycle` is the fraction of time spent sending. Raises
    SnapshotOverwritten or a connection error, after which `digests` is invalid.
    """
    record = source.record(snapshot.number)
    parts = source.parts
    if not record:
        raise SnapshotOverwritten
    record_at = parts.record_at(number)
    for at, size in ((0, HEADER.size), (parts.layout_at, parts.layout_bytes)):
        _send(connection, at, os.pread(source.descriptor, size, at))
    _send(connection, record_at, WORD.pack(0))
    buffer = memoryview(bytearray(min(CHUNK_BYTES, source.snapshot_bytes)))
    for offset in range(0, source.snapshot_bytes, CHUNK_BYTES):
        started = time.monotonic()
        chunk = buffer[: source.snapshot_bytes - offset]
        os.preadv(source.descriptor, [chunk], source.offset_of(snapshot.number) + offset)
        at = source.offset_of(number) + offset
        digest = xxhash.xxh3_128_digest(chunk) if xxhash is not None else b""
        if not digest or digests.get(at) != digest:
            _send(connection, at, chunk)
        digests[at] = digest
        pause = (time.monotonic() - started) * (1 / duty_cycle - 1)
        if stopped.wait(pause):
            raise SnapshotOverwritten
    # A rank invalidates the record before it reuses the bank. So if the record is still valid, no chunk was torn.
    if not source.holds(snapshot.number):
        raise SnapshotOverwritten
    _send(connection, record_at + WORD.size, record)
    _send(connection, record_at, WORD.pack(number))
    _send(connection, COMMIT_AT, WORD.pack(number))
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
            raise Refused(f"a segment of {length} bytes at offset {at} exceeds the {size}-byte buffer")
        while length:
            chunk = buffer[:length]
            connection.receive_into([chunk])
            os.pwrite(descriptor, chunk, at)
            at += len(chunk)
            length -= len(chunk)


def send_ready(connection: Connection) -> None:
    """Tells the peer that the buffer is allocated, or that the snapshot has been stored."""
    connection.send([READY])


def await_ready(connection: Connection) -> None:
    """Waits for the peer's `send_ready`. Raises Refused if the peer sends anything else."""
    with allocation_timeout(connection):
        if connection.receive(len(READY)) != READY:
            raise Refused("the peer could not store the snapshot")


@contextlib.contextmanager
def allocation_timeout(connection: Connection) -> Iterator[None]:
    """Temporarily raises the stall timeout to ALLOCATION_TIMEOUT. TCP keepalive still detects a dead node."""
    stall = connection.stall
    connection.stall = ALLOCATION_TIMEOUT
    try:
        yield
    finally:
        connection.stall = stall
