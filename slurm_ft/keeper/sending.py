"""One snapshot on its way from a keeper to another, over a stream whose ends know each other (slurm_ft/peer_stream.py).

What travels are pieces of the memory with their places, in the order in which a rank would store them: the record that
is replaced is struck out, tensors, the new record, and the commit word last. So whatever breaks off leaves the snapshot
before it whole, and who receives understands nothing of what it writes.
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
from slurm_ft.peer_stream import Connection, Refused

try:
    import xxhash
except ImportError:  # then every chunk is sent
    xxhash = None  # type: ignore[assignment]

CHUNK_BYTES = 4 << 20
SEGMENT_HEADER = struct.Struct("<QQ")
"""Place and length of what follows; the length 0 ends a snapshot."""
READY = b"+"
ALLOCATION_TIMEOUT = 600.0
"""Seconds for the other end to have its memory: many GiB take as many seconds to be filled with pages."""

ChunkDigests = dict[int, bytes]
"""Digests of what the other end has, by place."""


class SnapshotOverwritten(Exception):
    """The rank has taken two more snapshots before this one was sent."""


def layout_digest(source: SnapshotFile) -> str:
    """Equal for memories with the same tensors at the same places."""
    parts = source.parts
    layout = os.pread(source.descriptor, parts.layout_bytes, parts.layout_at)
    return hashlib.sha256(os.pread(source.descriptor, HEADER.size, 0) + layout).hexdigest()


def send_snapshot(
    connection: Connection,
    source: SnapshotFile,
    snapshot: SnapshotInfo,
    number: int,
    known: ChunkDigests,
    share: float,
    stopped: threading.Event,
) -> None:
    """Send it, to be snapshot `number` there. With a `share` below 1 the way is used for that part of the time.

    Returns when it has arrived. Raises WrittenOver, and what the connection raises; `known` is of no use then.
    """
    record, parts = source.record(snapshot.number), source.parts
    if not record:
        raise SnapshotOverwritten
    place = parts.record_at(number)
    for at, size in ((0, HEADER.size), (parts.layout_at, parts.layout_bytes)):
        _send(connection, at, os.pread(source.descriptor, size, at))
    _send(connection, place, WORD.pack(0))
    buffer = memoryview(bytearray(min(CHUNK_BYTES, source.slot_bytes)))
    for offset in range(0, source.slot_bytes, CHUNK_BYTES):
        begin = time.monotonic()
        chunk = buffer[: source.slot_bytes - offset]
        os.preadv(source.descriptor, [chunk], source.slot_at(snapshot.number) + offset)
        at = source.slot_at(number) + offset
        mark = xxhash.xxh3_128_digest(chunk) if xxhash is not None else b""
        if not mark or known.get(at) != mark:
            _send(connection, at, chunk)
        known[at] = mark
        if stopped.wait((time.monotonic() - begin) * (1 / share - 1)):
            raise SnapshotOverwritten
    if not source.holds(snapshot.number):
        raise SnapshotOverwritten
    _send(connection, place + WORD.size, record)
    _send(connection, place, WORD.pack(number))
    _send(connection, COMMIT_AT, WORD.pack(number))
    connection.send([SEGMENT_HEADER.pack(0, 0)])
    await_ready(connection)


def _send(connection: Connection, at: int, data: bytes | memoryview) -> None:
    connection.send([SEGMENT_HEADER.pack(at, len(data)), data])


def receive_snapshot(connection: Connection, descriptor: int, size: int) -> None:
    """Write one into this memory of `size` bytes; `ready` is to follow. Raises what the connection raises, and
    Refused for a piece that has no place there."""
    buffer = memoryview(bytearray(CHUNK_BYTES))
    while True:
        at, length = SEGMENT_HEADER.unpack(connection.receive(SEGMENT_HEADER.size))
        if not length:
            return
        if at + length > size:
            raise Refused(f"a piece of {length} bytes at {at} has no place in {size} bytes")
        while length:
            piece = buffer[:length]
            connection.receive_into([piece])
            os.pwrite(descriptor, piece, at)
            at, length = at + len(piece), length - len(piece)


def send_ready(connection: Connection) -> None:
    """Tell the other end that there is memory for a snapshot, or that it is there and held."""
    connection.send([READY])


def await_ready(connection: Connection) -> None:
    """Raises Refused when the other end says something else."""
    with allocation_timeout(connection):
        if connection.receive(len(READY)) != READY:
            raise Refused("it could not hold the snapshot")


@contextlib.contextmanager
def allocation_timeout(connection: Connection) -> Iterator[None]:
    """Within, a silence is no fault; a host that is gone is found by the kernel."""
    connection.stall, stall = ALLOCATION_TIMEOUT, connection.stall
    try:
        yield
    finally:
        connection.stall = stall
